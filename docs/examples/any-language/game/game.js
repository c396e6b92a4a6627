// A game: whoever taps most in ten seconds wins. This backend enforces the rules using only SQL and HTTP.
const { createHash, createHmac, randomUUID, timingSafeEqual } = require("node:crypto");
const { readFileSync } = require("node:fs");
const { createServer } = require("node:http");
const { text } = require("node:stream/consumers");
const { env } = process, BLOCK_URL = `${env.RELAY_URL ?? "http://127.0.0.1:8000"}/api/block_user`;
const pool = require("mysql2/promise").createPool(env.ZZOL_DATABASE_URL);
pool.on("connection", (db) => db.query("SET wait_timeout = 60, lock_wait_timeout = 50").on("error", console.error));
const TABLES = [
  "game_room (room VARCHAR(40) PRIMARY KEY, host VARCHAR(20), phase VARCHAR(10) DEFAULT 'waiting')",
  `game_player (room VARCHAR(40), name VARCHAR(20), taps INT DEFAULT 0, connections INT DEFAULT 0,
    kicked BOOL DEFAULT 0, PRIMARY KEY (room, name))`,
  "game_result (id SERIAL, room VARCHAR(40), winner VARCHAR(20), taps INT, KEY (room))",
  "game_event (id CHAR(36) PRIMARY KEY)",
];

async function transaction(work) {
  const db = await pool.getConnection();
  try {
    await db.beginTransaction();
    const result = await work(async (statement, ...values) => (await db.execute(statement, values))[0]);
    await db.commit();
    return result;
  } finally {
    await db.rollback().finally(() => db.release());
  }
}
const record = (sql, channel, type, data) => sql("CALL zzol_record(?, ?, ?)", channel, type, JSON.stringify(data));
const refuse = (message) => ({ error: { code: 400, message } });
const isName = (name) => typeof name === "string" && /^[a-z0-9]{1,20}$/.test(name);

async function stateOf(sql, room) {
  const [about] = await sql("SELECT host, phase FROM game_room WHERE room = ?", room);
  const players = await sql("SELECT * FROM game_player WHERE room = ? ORDER BY taps DESC, name", room);
  const [result] = await sql("SELECT winner, taps FROM game_result WHERE room = ? ORDER BY id DESC LIMIT 1", room);
  return about && { ...about, players, result };
}

// The relay calls these endpoints while a player waits for the response.
const connect = ({ data }) => // In production, check a session cookie here.
  isName(data?.name) ? { result: { user: data.name } } : { disconnect: { code: 4500, reason: "use a-z and 0-9" } };

const subscribe = ({ user, channel }) => transaction(async (sql) => {
  const [[position]] = await sql("CALL zzol_position(?)", channel);
  const data = await stateOf(sql, channel);
  if (!data) return refuse("There is no such room.");
  return data.players.some((p) => p.name === user && p.kicked) ? refuse("You were kicked.") : { result: { data, ...position } };
});

const rpc = ({ user, method, data }) => transaction(async (sql) => {
  const room = method === "create" ? `room:${randomUUID().slice(0, 8)}` : String(data?.room);
  if (method === "create") await sql("INSERT INTO game_room (room, host) VALUES (?, ?)", room, user);
  const [about] = await sql("SELECT host, phase FROM game_room WHERE room = ? FOR UPDATE", room);
  if (method === "whisper" && isName(data?.name)) {
    await record(sql, `user:#${data.name}`, "whisper", { from: user, text: String(data.text).slice(0, 200) });
  } else if (about?.host !== user) {
    return refuse("Only the host may do this.");
  } else if (method === "start" && about.phase === "waiting") {
    await sql("UPDATE game_room SET phase = 'starting' WHERE room = ?", room);
    await record(sql, room, "started", {});
    await sql("CALL zzol_record_after(?, 'ended', '{}', ?, @id)", room, env.ROUND_SECONDS ?? 10);
  } else if (method === "kick" && isName(data.name)) {
    await sql("UPDATE game_player SET kicked = 1 WHERE room = ? AND name = ?", room, data.name);
    await record(sql, room, "kicked", { user: data.name });
  }
  return { result: { data: { room } } };
});

// The webhook delivers each room's events in order, so a tap counts if it arrives between "started" and "ended".
async function apply(sql, { id, channel: room, type, data, sender }) {
  const [about] = await sql("SELECT phase FROM game_room WHERE room = ? FOR UPDATE", room);
  if (!about || !(await sql("INSERT IGNORE INTO game_event VALUES (?)", id)).affectedRows) return;
  if (type === "join" || type === "leave") {
    await sql(`INSERT INTO game_player (room, name, connections) VALUES (?, ?, 1)
      ON DUPLICATE KEY UPDATE connections = connections + ?`, room, data.user, type === "join" ? 1 : -1);
  } else if (type === "started") {
    await sql("UPDATE game_room SET phase = 'running' WHERE room = ?", room);
    await sql("UPDATE game_player SET taps = 0 WHERE room = ?", room);
  } else if (type === "client") {
    if (about.phase !== "running") return;
    await sql("UPDATE game_player SET taps = taps + 1 WHERE room = ? AND name = ?", room, sender.user);
  } else if (type === "ended") {
    await sql("UPDATE game_room SET phase = 'waiting' WHERE room = ?", room);
    await sql(`INSERT INTO game_result (room, winner, taps) SELECT room, name, taps FROM game_player
      WHERE room = ? AND NOT kicked ORDER BY taps DESC, name LIMIT 1`, room);
  } else if (type === "kicked") {
    const body = JSON.stringify({ ...data, channel: room, expire_at: Math.floor(Date.now() / 1000) + 24 * 3600 });
    const { error } = await (await fetch(BLOCK_URL, { method: "POST", headers: { "X-API-Key": env.ZZOL_API_KEY }, body })).json();
    if (error) throw new Error(error.message);
  }
  await record(sql, room, "state", await stateOf(sql, room));
}

async function events(batch) {
  await pool.query("SELECT 1"); // The relay sends an empty batch as a health check.
  for (const event of batch.events) await transaction((sql) => apply(sql, event));
}

const equal = (...two) => two.every(Boolean) && timingSafeEqual(...two.map((each) => createHash("sha256").update(String(each)).digest()));
function isSigned({ "webhook-id": id, "webhook-timestamp": time, "webhook-signature": signatures = "" }, body) {
  const key = Buffer.from(env.ZZOL_WEBHOOK_SECRET.replace("whsec_", ""), "base64");
  const ours = `v1,${createHmac("sha256", key).update(`${id}.${time}.${body}`).digest("base64")}`;
  return key.length > 0 && Math.abs(Date.now() / 1000 - time) < 300 && signatures.split(" ").some((each) => equal(each, ours));
}

async function handle(request) {
  const route = [connect, subscribe, rpc, events].find(({ name }) => request.url === `/relay/${name}`);
  if (!route) return [200, readFileSync(`${__dirname}/index.html`)];
  const [headers, body] = [request.headers, await text(request)];
  const trusted = route === events ? isSigned(headers, body) : equal(headers["x-zzol-secret"], env.ZZOL_BACKEND_SECRET);
  return trusted ? [200, JSON.stringify(await route(JSON.parse(body)))] : [401];
}

const server = createServer(async (request, response) => {
  const [status, body] = await handle(request).catch((error) => console.error(error) ?? [500]);
  response.writeHead(status).end(body);
});
Promise.all(TABLES.map((table) => pool.query(`CREATE TABLE IF NOT EXISTS ${table} COLLATE utf8mb4_bin`))).then(() => {
  server.listen(env.PORT ?? 8080, "127.0.0.1", () => console.log(`Open http://127.0.0.1:${server.address().port}`));
});
