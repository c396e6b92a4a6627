// Shows messages from all channels. In your own pages, use the "centrifuge" package, which recovers missed messages.
const $ = (id) => document.getElementById(id);
const loadState = async () => (await fetch("/dev/state")).json();
let apiKey = "";
let newest = 0;

function element(tag, className, ...children) {
  const made = Object.assign(document.createElement(tag), { className });
  made.append(...children);
  return made;
}

function copyButton(name, text) {
  const button = element("button", "copy", "Copy");
  button.ariaLabel = `Copy: ${name}`;
  button.onclick = async () => {
    button.textContent = await navigator.clipboard.writeText(text).then(() => "Copied", () => "Copy failed");
    setTimeout(() => (button.textContent = "Copy"), 1500);
  };
  return button;
}

function showHelp({ commands, facts }) {
  $("commands").replaceChildren(...Object.entries(commands).flatMap(([title, text]) => [
    element("h2", "", title, copyButton(title, text)), element("pre", "", text),
  ]));
  $("facts").replaceChildren(...Object.entries(facts).flatMap(([name, text]) => [
    element("dt", "", name), element("dd", "", element("code", "", text), copyButton(name, text)),
  ]));
}

function showMessage({ number, time, channel, type, sequence, data }) {
  if (number <= newest) return;
  newest = number;
  const about = `${sequence ? `recorded #${sequence}` : "published"} · ${new Date(time).toLocaleTimeString()}`;
  $("messages").prepend(element("li", "",
    element("strong", "", channel), element("span", "", type), element("span", "quiet", about), element("code", "", data),
  ));
  $("messages").children[100]?.remove();
}

function showStatus(textContent, className = "") {
  Object.assign($("status"), { textContent, className });
}

// Resolves when the connection is lost.
async function watch() {
  const state = await loadState();
  apiKey = state.facts["API key"];
  showHelp(state);
  const socket = new WebSocket(`ws://${location.host}/connection/websocket`);
  socket.onopen = () => {
    socket.send(JSON.stringify({ id: 1, connect: { token: state.facts.Token } }));
    socket.send(JSON.stringify({ id: 2, subscribe: { channel: state.channel } }));
  };
  async function handle(reply) {
    if (reply.error || reply.push?.unsubscribe) socket.close();
    else if (reply.push) reply.push.pub?.data.forEach(showMessage);
    else if (!reply.id) socket.send("{}"); // a ping
    else if (reply.subscribe) {
      const { messages } = await loadState();
      newest = 0;
      $("messages").replaceChildren();
      messages.forEach(showMessage);
      showStatus("Connected", "good");
    }
  }
  // Handle replies sequentially, so that new messages wait until the earlier ones have loaded.
  let handled = Promise.resolve();
  socket.onmessage = ({ data }) => {
    for (const line of data.trim().split("\n")) {
      handled = handled.then(() => handle(JSON.parse(line))).catch(() => socket.close());
    }
  };
  await new Promise((resolve) => (socket.onclose = resolve));
}

$("publish").onsubmit = async (event) => {
  event.preventDefault();
  const { channel, data } = event.target.elements;
  try {
    JSON.parse(data.value);
    const body = `{"channel": ${JSON.stringify(channel.value)}, "data": ${data.value}}`;
    const response = await fetch("/api/publish", { method: "POST", headers: { "X-API-Key": apiKey }, body });
    $("problem").textContent = (await response.json()).error?.message ?? "";
  } catch (error) {
    $("problem").textContent = error instanceof SyntaxError
      ? 'The data must be valid JSON, such as {"text": "hello"}.'
      : "The server isn't responding. Check that zzol-relay serve --dev is still running.";
  }
};

while (true) {
  await watch().catch(console.warn);
  showStatus("Reconnecting");
  await new Promise((resolve) => setTimeout(resolve, 1000));
}
