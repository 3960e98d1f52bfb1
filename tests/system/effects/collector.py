"""An OTLP collector, on HTTP and on gRPC."""

import threading
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import grpc
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as otlp
from opentelemetry.proto.collector.trace.v1.trace_service_pb2_grpc import add_TraceServiceServicer_to_server


def attribute(owner, name):
    """The value of a span's or resource's attribute, or None."""
    values = (each.value for each in owner.attributes if each.key == name)
    return next((getattr(value, value.WhichOneof("value")) for value in values), None)


class Collector(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.spans = []
        self.service_of = {}  # by span ID
        self._grpc = grpc.server(ThreadPoolExecutor(2))
        add_TraceServiceServicer_to_server(self, self._grpc)
        self.grpc_url = f"http://127.0.0.1:{self._grpc.add_insecure_port('127.0.0.1:0')}"
        self.http_url = f"http://127.0.0.1:{self.server_port}"
        self._grpc.start()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_):
        self._grpc.stop(None).wait()
        self.shutdown()
        self.server_close()

    def Export(self, request, _context=None):
        for resource in request.resource_spans:
            spans = [span for scope in resource.scope_spans for span in scope.spans]
            self.service_of |= {span.span_id: attribute(resource.resource, "service.name") for span in spans}
            self.spans += spans
        return otlp.ExportTraceServiceResponse()


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.Export(otlp.ExportTraceServiceRequest.FromString(self._body()))
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.send_header("Connection", "close")
        self.end_headers()

    def _body(self):
        if "Content-Length" in self.headers:
            return self.rfile.read(int(self.headers["Content-Length"]))
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:size]
        self.rfile.readline()
        return body

    def log_message(self, *_):
        pass
