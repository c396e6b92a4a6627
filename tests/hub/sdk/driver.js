// Lets a test steer centrifuge-js, in Node or in a browser. driver.py does the same for centrifuge-python.

function drive(Centrifuge, WebSocket, controlUrl) {
  const binary = controlUrl.endsWith("protobuf");
  const control = new WebSocket(controlUrl);
  // Tests write binary data as {bytes: [255, ...]}. No JSON begins with 255.
  const encode = (data) => (!binary ? data : data?.bytes ? Uint8Array.from(data.bytes) : new TextEncoder().encode(JSON.stringify(data)));
  const parse = (data) => (data[0] === 255 ? { bytes: [...data] } : JSON.parse(new TextDecoder().decode(data)));
  const decode = (data) => (binary ? (data?.length ? parse(data) : null) : data ?? null);
  const tell = (event, channel, value) => control.send(JSON.stringify([event, channel, value ?? null]));
  const publication = (pub) => ({ data: decode(pub.data), offset: Number(pub.offset ?? 0), tags: pub.tags ?? {}, sender: pub.info ? person(pub.info) : null });
  const person = (info) => [info.user, decode(info.connInfo)];
  const tokens = (channel, token, next) => ({
    token,
    getToken: next ? async () => (tell("token", channel), next) : null,
  });
  let client;

  const commands = {
    connect(url, token, next, pingTimeout, options = {}) {
      client = new Centrifuge(url, {
        websocket: WebSocket, timeout: 30000, minReconnectDelay: 50, maxReconnectDelay: 300,
        maxServerPingDelay: pingTimeout * 1000, ...tokens("", token, next), ...options,
      });
      client.on("connected", (c) => tell("transport", "", c.transport));
      for (const event of ["connecting", "connected", "disconnected"]) client.on(event, (c) => tell(event, "", c.code));
      client.on("error", (c) => tell("error", "", c.error.code));
      client.connect();
    },
    subscribe(channel, token = "", next = "", data = null, position = null, how = "since", joinLeave = true) {
      const getState = async () => (tell("state", channel), position);
      const sub = client.newSubscription(channel, {
        minResubscribeDelay: 100, maxResubscribeDelay: 500, joinLeave, data: data && encode(data),
        ...tokens(channel, token, next), ...(position && (how === "since" ? { since: position } : { getState })),
      });
      const values = {
        subscribed: (c) => ({ recovered: c.recovered, data: decode(c.data) }),
        unsubscribed: (c) => c.code,
        error: (c) => c.error.code,
        join: (c) => person(c.info),
        leave: (c) => person(c.info),
        publication,
      };
      for (const [event, value] of Object.entries(values)) sub.on(event, (c) => tell(event, channel, value(c)));
      sub.subscribe();
    },
    async toggle(channel, times) {
      const sub = client.getSubscription(channel);
      for (let n = 0; n < times; n++) {
        n % 2 ? sub.subscribe() : sub.unsubscribe();
        if (n % 3 === 0) await new Promise((resolve) => setTimeout(resolve));
      }
    },
    subscribe_again: (channel) => client.getSubscription(channel).subscribe(),
    pause: () => client?.disconnect(),
    resume: () => client.connect(),
    close() {
      if (!client) return;
      for (const each of [client, ...Object.values(client.subscriptions())]) each.removeAllListeners().on("error", () => {});
      client.disconnect();
    },
    publish: async (channel, data) => void (await client.publish(channel, encode(data))),
    rpc: async (method, data) => decode((await client.rpc(method, encode(data))).data),
    presence: async (channel) => Object.values((await client.presence(channel)).clients).map(person),
    async presence_stats(channel) {
      const stats = await client.presenceStats(channel);
      return [stats.numClients, stats.numUsers];
    },
    async history(channel, limit, reverse, offset) {
      const since = offset ? { offset, epoch: (await client.history(channel)).epoch } : undefined;
      return (await client.history(channel, { limit, reverse, since })).publications.map(publication);
    },
  };

  control.onmessage = async (message) => {
    const [name, ...args] = JSON.parse(message.data);
    try {
      tell("result", "", await commands[name](...args));
    } catch (error) {
      tell("result", "", { error: error.code ?? String(error) });
    }
  };
}

if (typeof window === "undefined") {
  const [library, url] = process.argv.slice(2);
  drive(require(library).Centrifuge, require("ws"), `${url}-json`);
  drive(require(`${library}/build/protobuf`).Centrifuge, require("ws"), `${url}-protobuf`);
}
