"""A Hugging Face Hub on loopback that has nothing, and records what it is asked."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class RecordingHub(ThreadingHTTPServer):
    """Answers every request with 404.

    Attributes:
        requests: The path of each request.
        environment: The variables that make a new process use this Hub, online and with the libraries' defaults.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.environment = {
            "HF_ENDPOINT": self.endpoint,
            "HF_HUB_DISABLE_TELEMETRY": "0",
            "HF_HUB_OFFLINE": "0",
            "NO_PROXY": "127.0.0.1",
            "USE_HUB_KERNELS": "1",
        }
        self.requests = []

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        self.send_error(404)

    do_HEAD = do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass
