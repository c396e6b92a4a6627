// Official clients, JSON and Protobuf. Each subscribes to all channels, and prints what it gets.
const { readFileSync } = require("node:fs");
const WebSocket = require("ws");

const [addresses, token, ...channels] = process.argv.slice(2);

// Like a load balancer, it chooses one of the servers in the file for each connection.
let turn = 0;
class Balanced extends WebSocket {
  constructor(_, protocols) {
    const servers = JSON.parse(readFileSync(addresses));
    super(servers[turn++ % servers.length], protocols);
  }
}

["centrifuge", "centrifuge", "centrifuge/build/protobuf", "centrifuge/build/protobuf"].forEach((library, number) => {
  const options = { token, websocket: Balanced, minReconnectDelay: 100, maxReconnectDelay: 500, timeout: 30_000 };
  const client = new (require(library).Centrifuge)("ws://balancer", options);
  for (const channel of channels) {
    client.newSubscription(channel)
      .on("subscribed", ({ recovered }) => console.log(recovered ? "recovered" : "fresh"))
      .on("publication", ({ data, tags }) => {
        console.log(`event ${number} ${channel} ${tags.type} ${(number < 2 ? data : JSON.parse(Buffer.from(data))).n}`);
      })
      .subscribe();
  }
  client.connect();
});
