// The player's connection to a room. It stores the token, subscribes to the channel and tracks the server's clock.

import { linkedCode } from "/codes.js";
import { Connection } from "/connection.js";

const VERSION = 2;
const KEY = "zzol.seat";
/** The last seat that the player gave up during a game. The room's link uses it to show who pays. */
const LEFT_KEY = "zzol.left";
/** The last view of a room whose payer was saved. It's final, so the page shows it whatever the server says later. */
const BILL_KEY = "zzol.bill";
const SECRET_KEY = "zzol.secret";
/** A join link can include the room's shard, so that a guest's first connection reaches the right server. */
const LINKED_SHARD = /^\?shard=\d/.test(location.search) ? parseInt(location.search.split("=")[1], 10) : null;

// A dead signal doesn't close the socket, so the page keeps asking for the time. In milliseconds:
/** The time between two probes. They overlap if the connection is slow. */
const PROBE_INTERVAL = 1250;
/** Warn the player if no response arrives this long after a probe. A hidden tab may send only one a minute. */
const SILENT_AFTER = 3500;
/** Give up on the socket after this much more silence. */
const RECONNECT_AFTER = 5000;
/** Retry a subscription at least this often, to be back before the countdown after an outage ends. */
const RESUBSCRIBE_WITHIN = 1000;

/** Extract the name that prefixes a game error's message. Errors from the hub map to generic names. */
const nameOf = ({ code, message, temporary }) => (code === 111 ? "rate" : /^\w+(?=:)/.exec(message)?.[0] ?? (temporary ? "unavailable" : "internal"));

/** Emits "state", "waiting", "welcome", "event", "live" and "gone". */
export class GameConnection extends EventTarget {
  /** The saved bill of the room that the page's link leads to, if any. */
  bill = loadBill();
  /** The server's `Seat`. Once the room has been seen, `isPlaying` says whether its game was running. */
  seat = this.bill ? null : load();
  #offset = null; #stalled = false; #silent = false; #subscribed = false; #isExpecting = false; #timer; #probes;
  #shard = this.seat?.shard ?? LINKED_SHARD;
  #secret = loadSecret();
  #hub = new Connection(() => `${location.origin.replace("http", "ws")}/ws${this.query}`, { onState: () => this.#hubChanged() });

  constructor() { super(); if (this.seat?.player) this.#subscribe(); }

  /** The connection's state. A silent connection counts as "closed". The server is reachable in "stalled" and "joining". */
  get state() {
    if (this.#hub.state !== "open") return this.#hub.state;
    if (this.#silent) return "closed";
    if (this.#stalled) return "stalled";
    return this.seat && !this.#subscribed ? "joining" : "open";
  }

  /** The query string that routes a URL to the room's server. */
  get query() { return this.#shard === null ? "" : `?shard=${this.#shard}`; }

  /** The server's time in Unix milliseconds. */
  now() { return Date.now() + (this.#offset ?? 0); }

  async create(name) { this.#sit(await this.ask({ op: "create", v: VERSION, name }, { secret: this.#secret })); }

  async join(code, name) {
    await this.#moveTo(await this.ask({ op: "locate", code }));
    this.#sit(await this.ask({ op: "join", v: VERSION, code, name }, { secret: this.#secret }));
  }

  /**
   * Call the server. Rejects with { code }: "lost", "rate", "internal" or a name from game_server/PROTOCOL.md.
   * During a rolling upgrade, an older server may refuse the `optional` fields, so the call is repeated without them.
   */
  async ask({ op, ...data }, optional = null) {
    try {
      return await this.#hub.rpc(op, { ...data, ...optional });
    } catch (error) {
      if (nameOf(error) === "invalid" && optional) return this.ask({ op, ...data });
      if (nameOf(error) === "unavailable") this.#setStalled(true);
      throw { code: nameOf(error) };
    }
  }

  /** Like `ask`, but without a response. Used for taps, where a refusal doesn't matter. */
  post(message) { this.#hub.send(message); }

  forget() {
    this.#giveUpSeat();
    this.bill = null;
    remove(BILL_KEY);
  }

  #giveUpSeat() {
    if (this.seat) this.#hub.unsubscribe(`room:${this.seat.code}`);
    this.seat = null;
    this.#subscribed = false;
    remove(KEY);
  }

  #sit(seat) {
    this.forget();
    this.seat = seat;
    save(KEY, seat);
    if (seat.waiting) this.#emit("waiting");
    this.#moveTo(seat);
    this.#subscribe();
  }

  /** Get a new token for a seat saved by version 1 of the page. Such seats have no `player` field. */
  async #renew() {
    const old = this.seat;
    if (!old || old.player || this.#hub.state !== "open") return;
    const answer = await this.ask({ op: "renew", token: old.token }).catch((error) => error);
    if (this.seat !== old) return;
    if (answer.player) this.#sit(answer);
    else if (["no_room", "not_in_room", "invalid"].includes(answer.code)) this.#lose("over");
    else setTimeout(() => this.#renew(), 1000);
  }

  /** Reconnect if the shard has changed, so that the load balancer routes us to the room's server. */
  async #moveTo({ shard }) {
    if (shard === this.#shard) return;
    this.#shard = shard;
    this.#hub.reconnect();
    await new Promise((resolve) => this.addEventListener("state", resolve, { once: true }));
  }

  #subscribe() {
    const { seat } = this;
    this.#hub.subscribe(`room:${seat.code}`, {
      token: seat.token,
      // Only the page knows whether a missing room has been lost, or hasn't opened yet.
      data: { v: VERSION, get returning() { return "isPlaying" in seat; } },
      longestWait: RESUBSCRIBE_WITHIN,
      onSubscribed: ({ recovered, data }) => {
        this.#subscribed = true;
        if (!recovered) this.#receive(data);
        this.#emit("state");
      },
      onPublication: (data) => this.#receive(data),
      onUnsubscribed: ({ code, reason = "" }) => {
        // This page is older than the server. Keep the seat and close the connection, which prompts for a reload.
        if (reason.startsWith("version:")) return this.#hub.close();
        const why = reason.replace("not_in_room: ", "");
        if (["left", "kicked", "away", "over", "lost", "forgotten"].includes(why)) return this.#lose(why);
        // A token expires (code 109) only after its room has closed.
        this.#lose(code === 109 ? "over" : "unknown");
      },
    });
  }

  #receive(message) {
    if (this.bill) return;
    if (message.room?.recorded) {
      this.bill = { ...message.room, you: this.seat.player };
      save(BILL_KEY, this.bill);
    }
    if (message.room && this.seat.isPlaying !== (message.room.ends != null)) {
      this.seat.isPlaying = message.room.ends != null;
      save(KEY, this.seat);
    }
    if (message.op === "stalled") return this.#setStalled(true);
    this.#emit(message.op, message);
    // An event has come through Redis, so the outage is over.
    if (message.op === "event") this.#setStalled(false);
  }

  #lose(why) {
    const { code, isPlaying } = this.seat;
    const mayPay = why === "left" && isPlaying;
    if (mayPay) save(LEFT_KEY, this.seat);
    this.#giveUpSeat();
    if (!this.bill) this.#emit("gone", { why: mayPay ? "leftGame" : why, code });
    this.#emit("state");
  }

  #hubChanged() {
    const { state } = this.#hub;
    clearTimeout(this.#timer);
    clearInterval(this.#probes);
    this.#silent = this.#isExpecting = false;
    if (state !== "open") this.#subscribed = false;
    if (state === "open") {
      this.#probes = setInterval(() => this.#probe(), PROBE_INTERVAL);
      this.#probe();
      this.#renew();
    }
    // The usual backoff can be longer than the countdown after an outage, so retry sooner during a game.
    if (state === "closed" && this.seat?.isPlaying) this.#after(1000 + Math.random() * 1000, () => this.#hub.reconnect());
    this.#emit("state");
  }

  #expectResponse() {
    if (this.#isExpecting) return;
    this.#isExpecting = true;
    this.#after(SILENT_AFTER, () => {
      this.#silent = true;
      this.#after(RECONNECT_AFTER, () => this.#hub.reconnect());
      this.#emit("state");
    });
  }

  async #probe() {
    const sent = performance.now();
    this.#expectResponse();
    const clock = await this.#hub.rpc("time", {}).catch(() => null);
    if (this.#hub.state !== "open") return;
    const took = performance.now() - sent;
    // A slow response, such as one that waited for a frozen tab, says little about the server's clock.
    if (clock && (took < 1000 || this.#offset === null)) this.#offset = clock.now + took / 2 - Date.now();
    clearTimeout(this.#timer);
    this.#isExpecting = false;
    if (this.#silent) { this.#silent = false; this.#emit("state"); }
    this.#setStalled(clock?.stalled ?? this.#stalled);
  }

  #after(milliseconds, callback) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(callback, milliseconds);
  }

  #setStalled(stalled) { if (stalled !== this.#stalled) { this.#stalled = stalled; this.#emit("state"); } }

  #emit(type, detail) { this.dispatchEvent(new CustomEvent(type, { detail })); }
}

function read(key) {
  try { return JSON.parse(sessionStorage.getItem(key) ?? localStorage.getItem(key)); } catch { return null; }
}

function remove(key) {
  try { for (const storage of [sessionStorage, localStorage]) storage.removeItem(key); } catch { /* private mode */ }
}

/** Once a room has expired, its link may lead to a new room, so only a reload still shows the bill. */
function loadBill() {
  const bill = read(BILL_KEY);
  const isReload = performance.getEntriesByType("navigation")[0]?.type === "reload";
  return bill && bill.code === linkedCode() && (isReload || Date.now() < bill.expires) ? bill : null;
}

function load() {
  const left = read(LEFT_KEY);
  return read(KEY) ?? (left?.code === linkedCode() ? left : null);
}

function save(key, seat) {
  try { for (const storage of [sessionStorage, localStorage]) storage.setItem(key, JSON.stringify(seat)); } catch { /* private mode */ }
}

/** Return this browser's random secret, which proves to the server that a repeated join comes from the same player. */
function loadSecret() {
  const fresh = Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");
  try {
    if (!localStorage.getItem(SECRET_KEY)) localStorage.setItem(SECRET_KEY, fresh);
    return localStorage.getItem(SECRET_KEY);
  } catch { return fresh; }
}
