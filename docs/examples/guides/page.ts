import type { LiveEvent, RoomEvent, RoomInput } from "./events";
declare const Centrifuge: typeof import("centrifuge").Centrifuge;

const list = document.querySelector("ul")!;
const news = document.querySelector("output")!;
const player = new URLSearchParams(location.search).get("player") ?? "ann";
let scores: Record<string, number> = {};

function show() {
  const line = (text: string) => Object.assign(document.createElement("li"), { textContent: text });
  list.replaceChildren(...Object.entries(scores).map(([name, score]) => line(`${name}: ${score}`)));
}

function apply({ type, data }: RoomEvent | LiveEvent) {
  switch (type) {
    case "joined":
      scores[data.player] = 0;
      break;
    case "rolled":
      scores[data.player] = data.score;
      news.value = `${data.player} rolled ${data.points}`;
      break;
    case "cheered":
      news.value = `${data.player} cheered`;
      break;
  }
  show();
}

const getToken = async () => {
  const response = await fetch(`/rooms/lobby/players/${player}`, { method: "POST" });
  if (!response.ok) throw new Error(`token request failed: ${response.status}`);
  return (await response.json()).token;
};
const client = new Centrifuge(`${location.origin.replace("http", "ws")}/ws`, { getToken });
const room = client.newSubscription("room:lobby");
room.on("subscribed", ({ recovered, data }) => {
  if (!recovered) scores = data;
  show();
});
for (const channel of [client.newSubscription("live:lobby"), room]) {
  channel.on("publication", ({ tags, data }) => apply({ type: tags?.type, data } as RoomEvent | LiveEvent));
  channel.subscribe();
}
client.connect();

const send = (input: RoomInput) => room.publish(input).catch((error) => (news.value = error.message));
document.getElementById("roll")!.onclick = () => send({ move: "roll" });
document.getElementById("cheer")!.onclick = () => send({ move: "cheer" });
