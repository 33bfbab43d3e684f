"""Run a chat in two FastAPI processes, which push the entries of a stream to browsers as Server-Sent Events.

Each event carries the id of its entry. A browser that reconnects sends the last one in `Last-Event-ID`, so any server
can continue where another has stopped. A follower waits through a failover, so the browser gets every message once and
in order. If messages have been trimmed in the meantime, it is told so. There are no accounts: anyone may write.

    python examples/chat.py            # kill a node and a server, and check what a reader gets
    python examples/chat.py --serve    # keep running, for a browser
"""

import json
import socket
import sys
from collections.abc import AsyncIterable, AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from http.client import HTTPConnection
from itertools import islice
from multiprocessing import get_context
from typing import Annotated

from zkv import AsyncClient, EntriesLost, LocalCluster, TimedOut, Unavailable

try:
    import uvicorn
    from fastapi import Body, FastAPI, Header, HTTPException
    from fastapi.responses import HTMLResponse
    from fastapi.sse import EventSourceResponse, ServerSentEvent
except ImportError:
    sys.exit("this example needs FastAPI and uvicorn: pip install 'fastapi>=0.135' uvicorn")

ROOM = "chat:lobby"
MESSAGES = 60
TIMEOUT_S = 60
PAGE = """<!doctype html>
<meta charset="utf-8"><title>Chat</title>
<ul></ul>
<form>
  <input name="sender" placeholder="Name" maxlength="40" required>
  <input name="text" placeholder="Message" maxlength="2000" required>
  <button>Send</button>
</form>
<script>
  // textContent keeps a message from being interpreted as HTML.
  const show = text => document.querySelector("ul").appendChild(document.createElement("li")).textContent = text;
  const events = new EventSource("events");  // reconnects by itself, with Last-Event-ID
  events.onmessage = event => {
    const {sender, text} = JSON.parse(event.data);
    show(`${sender}: ${text}`);
  };
  events.addEventListener("gap", () => show("(some messages are no longer available)"));
  const form = document.forms[0];
  form.onsubmit = async event => {
    event.preventDefault();
    const body = JSON.stringify(Object.fromEntries(new FormData(form)));
    const headers = {"Content-Type": "application/json"};
    const response = await fetch("messages", {method: "POST", headers, body}).catch(() => null);
    if (response?.ok) form.text.value = ""; else show("(your message may not have been sent)");
  };
</script>
"""


def create_app(manager: str) -> FastAPI:
    """Return the application of one server process. All its readers share one long poll to each node."""
    kv = AsyncClient(manager, timeout_s=TIMEOUT_S)
    room = kv.stream(ROOM, maxlen=1000, max_age_s=3600)

    @asynccontextmanager
    async def lifespan(_: FastAPI) -> AsyncIterator[None]:
        async with kv:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.get("/", response_class=HTMLResponse)
    async def page() -> str:
        return PAGE

    @app.post("/messages")
    async def post(sender: Annotated[str, Body(max_length=40)], text: Annotated[str, Body(max_length=2000)]) -> str:
        try:
            return await room.add({"sender": sender, "text": text})
        except (TimedOut, Unavailable):
            raise HTTPException(503, "the message may not have been stored") from None

    @app.get("/events", response_class=EventSourceResponse)
    async def events(
        last_event_id: Annotated[str | None, Header(pattern=r"^[0-9]{1,19}-[0-9]{1,19}$")] = None,
    ) -> AsyncIterable[ServerSentEvent]:
        after = last_event_id
        while True:
            try:
                async for entry in room.follow(after, from_start=after is None):
                    yield ServerSentEvent(id=entry.id, data=entry.value)
            except EntriesLost as error:
                after = error.resume_after
                yield ServerSentEvent(id=after, event="gap", data={})

    return app


def serve(manager: str, listener: socket.socket) -> None:
    config = uvicorn.Config(create_app(manager), log_level="warning", ws="none", timeout_graceful_shutdown=1)
    with suppress(KeyboardInterrupt):
        uvicorn.Server(config).run([listener])


# --- what browsers would do -------------------------------------------------------------------------------------------


def send(ports: list[int], numbers: range) -> None:
    """Post a message for each number, to the servers in turn."""
    for number in numbers:
        with closing(HTTPConnection("127.0.0.1", ports[number % len(ports)], timeout=TIMEOUT_S)) as connection:
            body = json.dumps({"sender": "ada", "text": f"<b>{number}</b>"})
            connection.request("POST", "/messages", body, {"Content-Type": "application/json"})
            with connection.getresponse() as response:
                assert response.status == 200, response.read()


def receive(port: int, last_id: str | None) -> Iterator[tuple[str, str]]:
    """Yield the id and the text of each message after `last_id`."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/events", headers={"Last-Event-ID": last_id} if last_id else {})
        fields = {}
        with connection.getresponse() as response:
            for line in response:
                name, _, value = line.decode().rstrip("\n").partition(": ")
                fields[name] = value
                if line == b"\n" and "data" in fields:
                    yield fields["id"], json.loads(fields.pop("data"))["text"]


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv, ExitStack() as stack:
        servers, ports = [], []
        for _ in range(2):
            with socket.create_server(("127.0.0.1", 0)) as listener:
                server = get_context("spawn").Process(target=serve, args=(cluster.manager, listener))
                server.start()
                stack.callback(server.join)
                stack.callback(server.kill)
                servers.append(server)
                ports.append(listener.getsockname()[1])
        if "--serve" in sys.argv:
            print("open", " and ".join(f"http://127.0.0.1:{port}/" for port in ports), flush=True)
            with suppress(KeyboardInterrupt):
                servers[0].join()
            return

        third = MESSAGES // 3
        send(ports, range(third))
        messages = receive(ports[0], None)
        received = list(islice(messages, third))
        with ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send, ports, range(third, 2 * third))
            received += islice(messages, 1)
            cluster.kill(kv.locate(ROOM))
            print("killed the stream's primary")
            received += islice(messages, third // 2)
            sending.result()

            servers[0].kill()
            print(f"killed the reader's server after {len(received)} messages; it reconnects to the other")
            sending = pool.submit(send, ports[1:], range(2 * third, MESSAGES))
            received += islice(receive(ports[1], received[-1][0]), MESSAGES - len(received))
            sending.result()
        expected = [f"<b>{number}</b>" for number in range(MESSAGES)]
        print(f"the reader got all {MESSAGES} messages once and in order:", [text for _, text in received] == expected)


if __name__ == "__main__":
    main()
