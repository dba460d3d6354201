"""A faulty HTTP proxy for s3_server.py. Like a locked bucket, it also refuses deletes and overwrites."""

import http.client
import http.server
import random
import threading

SIZE_MAX = 8 << 20


class Proxy(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, port: int, seed: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.store_port, self.random = port, random.Random(seed)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.written: set[str] = set()
        self.seen: set[str] = set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_: object) -> None:
        """Clients are killed, and give up on requests."""

    def choose(self, method: str, path: str, size: int) -> str:
        if size > SIZE_MAX:
            return "too large"
        if method == "DELETE":
            return "delete"
        if method in ("PUT", "POST") and path in self.written:
            return "overwrite"
        if method == "POST" and "uploadId=" in path:
            return "lose"
        if self.random.random() > 0.15:
            return "none"
        # A stall takes ten seconds, so there is only one.
        return self.random.choice(["drop", "lose", "cut", "busy"] + ["stall"] * ("stall" not in self.seen))


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Proxy

    def log_message(self, *_: object) -> None:
        pass

    def serve(self) -> None:
        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        fault = self.server.choose(self.command, self.path, size) if len(body) == size else "drop"
        self.server.seen.add(fault)
        self.close_connection = fault in ("drop", "lose", "cut", "stall")
        if status := {"too large": 413, "delete": 403, "overwrite": 403, "busy": 503}.get(fault):
            self.send_error(status)
        elif fault == "stall":
            self.rfile.read()
        elif fault != "drop":
            self.forward(body, fault)

    def forward(self, body: bytes, fault: str) -> None:
        store = http.client.HTTPConnection("127.0.0.1", self.server.store_port)
        store.request(self.command, self.path, body, dict(self.headers))
        response = store.getresponse()
        content = response.read()
        store.close()
        if (self.command, "uploadId=" in self.path) in (("PUT", False), ("POST", True)):
            self.server.written.add(self.path)
        if fault == "lose":
            return
        self.send_response(response.status)
        self.send_header("Content-Length", str(len(content)))
        for name in ("Content-Range", "ETag", "Last-Modified"):
            if value := response.getheader(name):
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content[: len(content) // 2] if fault == "cut" else content)

    do_GET = do_PUT = do_POST = do_DELETE = serve
