"""The JavaScript of the examples, run in Node with stand-ins for the network and the database."""

import json
import shutil
import subprocess

import pytest

from tests.support.processes import ROOT
from tests.support.requirements import skip_or_fail

pytestmark = [pytest.mark.docs]

PAGE = """
const sockets = [], seen = [];
globalThis.reportError = (error) => { throw error; };
globalThis.WebSocket = class { constructor() { sockets.push(this); } send(text) { this.id = JSON.parse(text).id; } close() {} };
const settle = () => new Promise(setImmediate);
const reply = (result) => sockets[0].onmessage({ data: JSON.stringify({ id: sockets[0].id, ...result }) });
"""  # noqa: E501


def result_of(script, kind):
    if not shutil.which("node"):
        skip_or_fail("Node is missing")
    command = ["node", f"--input-type={kind}"]
    return json.loads(subprocess.run(command, input=script, capture_output=True, text=True, timeout=30).stdout)


def in_page(script):
    client = (ROOT / "game_server/static/connection.js").read_text()
    return result_of(f"{client}{PAGE}{script}; console.log(JSON.stringify(seen)); process.exit();", "module")


def test_the_client_delivers_no_recovered_event_after_unsubscribe():
    script = """
    const connection = new Connection("");
    connection.subscribe("room:A", { onPublication: (data) => { seen.push(data); connection.unsubscribe("room:A"); } });
    await sockets[0].onopen();
    reply({ connect: {} });
    await settle();
    reply({ subscribe: { recovered: true, publications: [{ offset: 1, data: 1 }, { offset: 2, data: 2 }] } });
    """
    assert in_page(script) == [1]


@pytest.mark.parametrize(("closes", "expected"), [("true", ["stopped", 1]), ("false", ["connecting", 2])])
def test_the_client_stays_closed_if_on_state_closes_it(closes, expected):
    script = f"""
    const connection = new Connection("", {{ onState: (state) => state === "connecting" && {closes} && connection.close() }});
    connection.reconnect();
    seen.push(connection.state, sockets.length);
    """  # noqa: E501
    assert in_page(script) == expected


GAME_REQUESTS = """
const { Readable } = require("node:stream");
async function statusOf(route, headers, body) {
  const request = Object.assign(Readable.from([body]), { url: `/relay/${route}`, headers });
  return handle(request).then(([status]) => status, () => 500);
}
const time = Math.floor(Date.now() / 1000), batch = '{"events":[]}';
const key = Buffer.from(env.ZZOL_WEBHOOK_SECRET ?? "", "base64");
const signature = `v1,${createHmac("sha256", key).update(`1.${time}.${batch}`).digest("base64")}`;
Promise.all([
  statusOf("connect", {}, "{}"),
  statusOf("connect", { "x-zzol-secret": String(env.ZZOL_BACKEND_SECRET) }, "{}"),
  statusOf("events", { "webhook-id": "1", "webhook-timestamp": time, "webhook-signature": signature }, batch),
]).then((statuses) => console.log(JSON.stringify(statuses)));
"""


@pytest.mark.parametrize(
    ("secret", "statuses"), [("abcd" * 8, [401, 200, 200]), ("", [401, 401, 401]), (None, [401, 401, 500])]
)
def test_the_node_game_trusts_nobody_without_its_secrets(secret, statuses):
    env = {} if secret is None else {"ZZOL_BACKEND_SECRET": secret, "ZZOL_WEBHOOK_SECRET": secret}
    game = (ROOT / "docs/examples/any-language/game/game.js").read_text().partition("const server =")[0]
    game = game.replace('require("mysql2/promise")', "({ createPool: () => ({ on() {}, query() {} }) })")
    assert result_of(f"process.env = {json.dumps(env)}; {game}{GAME_REQUESTS}", "commonjs") == statuses
