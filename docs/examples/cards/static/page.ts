import type { Table, TableEvent, TableInput } from "./events";
declare const Centrifuge: typeof import("centrifuge").Centrifuge;

const post = async (path: string): Promise<string> => {
  const response = await fetch(path, { method: "POST" });
  if (!response.ok) throw new Error(`POST ${path} failed: ${response.status}`);
  return response.json();
};
const find = (selector: string) => document.querySelector(selector)!;
const line = (text: string) => Object.assign(document.createElement("li"), { textContent: text });

// Keep the game ID in the URL, so that reloading returns to the same game.
const query = new URLSearchParams(location.search);
const user = query.get("user") ?? "ann";
const game = query.get("game") ?? (await post(`/lobby/${user}`));
history.replaceState(null, "", `?user=${user}&game=${game}`);
find("#watch").setAttribute("href", `?user=spectator&game=${game}`);

function status({ to_play, moves }: Table) {
  if (to_play === user) return "It is your turn.";
  if (to_play !== null) return `It is ${to_play}'s turn.`;
  return moves.length === 0 ? "Waiting for a second player." : "The game is over.";
}

function button(card: number, disabled: boolean) {
  const onclick = () => send({ card });
  return Object.assign(document.createElement("button"), { textContent: card, disabled, onclick });
}

function show(table: Table) {
  const hand = table.hands[user] ?? []; // A spectator has no entry.
  const tricks = Object.entries(table.tricks).map(([player, count]) => `Tricks won by ${player}: ${count}`);
  const moves = table.moves.map(({ player, card, late }) => `${player} played ${card}${late ? " (out of time)" : ""}`);
  find("#status").textContent = status(table);
  find("#hand").replaceChildren(...hand.map((card) => button(card, table.to_play !== user)));
  find("#tricks").replaceChildren(...tricks.map(line));
  find("#moves").replaceChildren(...moves.map(line));
  find("output").textContent = "";
}

const getToken = () => post(`/games/${game}/tokens/${user}`);
const client = new Centrifuge(`${location.origin.replace("http", "ws")}/ws`, { getToken });
const channel = client.newSubscription(`table:${game}`);
channel.on("subscribed", ({ recovered, data }) => {
  if (!recovered) show(data as Table);
});
channel.on("publication", ({ tags, data }) => {
  const event = { type: tags?.type, data } as TableEvent;
  if (event.type === "changed") show(event.data);
});
channel.on("unsubscribed", ({ reason }) => (find("#status").textContent = reason));
channel.subscribe();
client.connect();

const send = (input: TableInput) => channel.publish(input).catch((error) => (find("output").textContent = error.message));
