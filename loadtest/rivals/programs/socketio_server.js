// socket.io with its Redis Streams adapter and connection state recovery: socketio_server.js PORT REDIS_URL STREAM_KEY
const { createServer } = require("http");
const { Server } = require("socket.io");
const { Redis } = require("ioredis");
const { createAdapter } = require("@socket.io/redis-streams-adapter");

const [port, redisUrl, streamName] = process.argv.slice(2);
const redis = new Redis(redisUrl);
const http = createServer();
const io = new Server(http, {
  transports: ["websocket"],
  connectionStateRecovery: {},
  adapter: createAdapter(redis, { streamName, maxLen: 100000, readCount: 500 }),
});
io.on("connection", (socket) => socket.join(socket.handshake.query.room));
redis.once("ready", () => http.listen(Number(port), "127.0.0.1", () => console.log(http.address().port)));

// Closing saves the sessions in Redis, so that clients can recover on the next server.
process.on("SIGTERM", async () => {
  await io.close();
  await redis.quit();
  process.exit();
});
