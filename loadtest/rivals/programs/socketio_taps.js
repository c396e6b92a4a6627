// socket.io with its Redis Streams adapter sends each tap to its room, and acknowledges it: socketio_taps.js PORT REDIS_URL
const { createServer } = require("http");
const { Server } = require("socket.io");
const { Redis } = require("ioredis");
const { createAdapter } = require("@socket.io/redis-streams-adapter");

const [port, redisUrl] = process.argv.slice(2);
const redis = new Redis(redisUrl);
const http = createServer();
const io = new Server(http, {
  transports: ["websocket"],
  connectionStateRecovery: {},
  adapter: createAdapter(redis, { maxLen: 100000, readCount: 500 }),
});
io.on("connection", (socket) => {
  const { room } = socket.handshake.query;
  socket.join(room);
  socket.on("tap", (data, acknowledge) => {
    io.to(room).emit("tap", data);
    acknowledge();
  });
});
redis.once("ready", () => http.listen(Number(port), "127.0.0.1"));
