// Books rooms through a backend, and measures the latency from just before its CALL until the event arrives here.
//   npm install centrifuge ws && node measure.js [BOOKINGS] [BACKEND] [WEBSOCKET]
const { once } = require("node:events");
const { setTimeout: sleep } = require("node:timers/promises");
const { Centrifuge } = require("centrifuge");

async function main(count = 300, backend = "http://127.0.0.1:8080", socket = "ws://127.0.0.1:8000/connection/websocket") {
  const response = await fetch(`${backend}/token`);
  if (!response.ok) throw new Error(`token request failed: ${response.status}`);
  const token = await response.text();
  const client = new Centrifuge(socket, { token, websocket: require("ws") });
  const lobby = client.newSubscription("room:lobby");
  lobby.subscribe();
  client.connect();
  await lobby.ready(30_000);
  const times = [];
  lobby.on("publication", ({ data }) => times.push(Date.now() - data.at));
  for (let room = 10_000 + Math.floor(Math.random() * 9e8); times.length < count; room++) {
    // Pause for a random time, so that bookings don't synchronize with the poller.
    await sleep(Math.random() * 40);
    const arrived = once(lobby, "publication");
    const answer = await (await fetch(`${backend}/rooms/${room}`, { method: "PUT", body: "ann" })).text();
    if (answer !== "Booked.") throw new Error(answer);
    await arrived;
  }
  client.disconnect();
  times.sort((a, b) => a - b);
  const at = (share) => times[Math.ceil(share * times.length) - 1];
  console.log(JSON.stringify({ events: times.length, p50_ms: at(0.5), p99_ms: at(0.99), max_ms: at(1) }));
}

main(...process.argv.slice(2));
