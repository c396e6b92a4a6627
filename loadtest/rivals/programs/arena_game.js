// The rules of loadtest/arena/game.py.
const SEATS = 8;
const FIELD_SIZE = 1000;

exports.Match = class {
  moves = [];
  players = Array.from({ length: SEATS }, (_, id) => ({ id, x: 500, y: 500, angle: 180, ack: 0, moves: 0 }));

  // Applies the queued moves, and returns the frame.
  step() {
    for (const { seat, number, dx, dy } of this.moves) {
      const avatar = this.players[seat];
      avatar.x = (avatar.x + dx) % FIELD_SIZE;
      avatar.y = (avatar.y + dy) % FIELD_SIZE;
      avatar.ack = number;
      avatar.moves += 1;
    }
    this.moves = [];
    return { at: Date.now(), players: this.players };
  }
};
