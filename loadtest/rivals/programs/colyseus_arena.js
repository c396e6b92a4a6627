// The action game on Colyseus: colyseus_arena.js PORT REDIS_URL STREAM TICKS_PER_SECOND
// A room lives in this process's memory, so Redis is not used. It broadcasts whole frames instead of schema patches.
const { Room, Server } = require("@colyseus/core");
const { WebSocketTransport } = require("@colyseus/ws-transport");
const { Match } = require("./arena_game.js");

const [port, , , ticksPerSecond] = process.argv.slice(2);

class MatchRoom extends Room {
  onCreate() {
    const match = new Match();
    this.onMessage("move", (_, move) => match.moves.push(move));
    this.setSimulationInterval(() => this.broadcast("frame", match.step()), 1000 / ticksPerSecond);
    this.patchRate = 0;
  }
}

const server = new Server({ greet: false, transport: new WebSocketTransport() });
server.define("arena", MatchRoom).filterBy(["channel"]);
server.listen(Number(port), "127.0.0.1");
