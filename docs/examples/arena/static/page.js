// Finds a match, sends inputs and displays frames. All game rules run on the server.

import { Connection } from "./connection.js";
import { readInput } from "./controls.js";
import { COLORS, clearField, updateField } from "./field.js";

const INPUTS_PER_SECOND = 15;
const STALL_MS = 700;
const LEADERBOARD_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 10000;

const find = (selector) => document.querySelector(selector);
// Remember the seat so that reloading the tab returns to the match or its result.
let seat = JSON.parse(sessionStorage.getItem("seat"));
let connection = null;
let lastFrameAt = 0;

function element(tag, ...children) {
  const made = document.createElement(tag);
  made.append(...children);
  return made;
}

async function request(method, path) {
  const response = await fetch(path, { method, signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  if (!response.ok) throw new Error(`${method} ${path} failed: ${response.status}`);
  return response.json();
}

function enter() {
  find("dialog").close();
  clearField();
  lastFrameAt = performance.now();
  connection = new Connection(`${location.origin.replace("http", "ws")}/ws`, {
    token: seat.token,
    onState: (state) => state === "stopped" && leave("You have left the match"),
  });
  connection.subscribe(seat.channel, {
    onSubscribed: ({ data }) => show(data ?? {}),
    onPublication: show,
    onUnsubscribed: ({ reason }) => leave(reason),
  });
}

function leave(headline) {
  if (!connection) return;
  const closing = connection;
  connection = null;
  closing.close();
  find("h2").textContent = headline;
  find("#status").textContent = find("#clock").textContent = "";
  // Avoid dialog.show(), which would focus the form while the player is still pressing keys.
  find("dialog").open = true;
}

function show({ frame, result, closed }) {
  if (frame) {
    lastFrameAt = performance.now();
    updateField(frame, seat.user);
    showScores(frame.ships.map((ship, index) => [ship.name, ship.score, COLORS[ship.seat ?? index]]));
    find("#clock").textContent = frame.seconds;
  } else if (result) {
    showScores(Object.entries(result.scores));
    if (result.winner === null) leave("It's a draw");
    else leave(result.winner === seat.user ? "You win!" : `${result.winner} wins`);
  } else if (closed) {
    leave("The match has ended without a result");
  }
}

function showScores(scores) {
  const rows = scores.sort((a, b) => b[1] - a[1]).map(([name, score, color = ""]) => {
    const row = element("li", element("span", name), element("b", score));
    row.style.color = color;
    return row;
  });
  find("#scores").replaceChildren(...rows);
}

async function pollLeaderboard() {
  const isVisible = find("dialog").open && !document.hidden;
  const best = isVisible ? await request("GET", "/leaderboard").catch(() => []) : [];
  if (best.length) {
    const row = ({ name, wins, gems }) => element("tr", ...[name, wins, gems].map((cell) => element("td", cell)));
    find("tbody").replaceChildren(...best.map(row));
    find("table").hidden = false;
  }
  setTimeout(pollLeaderboard, LEADERBOARD_INTERVAL_MS);
}

find("form").onsubmit = async (event) => {
  event.preventDefault();
  const user = find("input").value.toLowerCase();
  find("#play").disabled = true;
  try {
    seat = { user, ...(await request("POST", `/lobby/${user}`)) };
    sessionStorage.setItem("seat", JSON.stringify(seat));
    enter();
  } catch {
    find("h2").textContent = "The server is unavailable. Try again.";
  }
  find("#play").disabled = false;
};

setInterval(() => {
  if (!connection) return;
  connection.send(readInput());
  find("#status").textContent = performance.now() - lastFrameAt > STALL_MS ? "Waiting for the server…" : "";
}, 1000 / INPUTS_PER_SECOND);

find("input").value = seat?.user ?? `guest-${Math.floor(Math.random() * 10000)}`;
if (seat) enter();
pollLeaderboard();
