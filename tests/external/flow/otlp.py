"""Checks OTLP JSON against OpenTelemetry's protobuf schema.

Usage: otlp.py FILE NAME...

The file must be one trace with one root, and must have a span of each NAME.
"""

import base64
import json
import sys
from pathlib import Path

from google.protobuf import json_format
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2

ID_BYTES = {"traceId": 16, "spanId": 8, "parentSpanId": 8}


def require(condition: object, what: str) -> None:
    """Exits with a message unless the condition holds."""
    if not condition:
        sys.exit(f"not true: {what}")


def with_base64_ids(fields: dict[str, object]) -> dict[str, object]:
    """Converts OTLP's hex ids to the base64 that protobuf's parser expects."""
    for name, length in ID_BYTES.items():
        if fields.get(name):
            raw = bytes.fromhex(str(fields[name]))
            require(len(raw) == length and any(raw), f"{name} is valid")
            fields[name] = base64.b64encode(raw).decode()
    for name in ("kind", "code"):
        require(isinstance(fields.get(name, 0), int), f"{name} is a number")
    return fields


def main() -> None:
    """Parses the file, which fails on any unknown field, and checks the trace."""
    text = Path(sys.argv[1]).read_text(encoding="utf-8")
    request = trace_service_pb2.ExportTraceServiceRequest()
    json_format.ParseDict(json.loads(text, object_hook=with_base64_ids), request)
    scopes = [scope for node in request.resource_spans for scope in node.scope_spans]
    spans = [span for scope in scopes for span in scope.spans]
    ids = {span.span_id for span in spans}
    require(len(ids) == len(spans), "span ids are unique")
    require(len({span.trace_id for span in spans}) == 1, "there is one trace")
    require(sum(s.parent_span_id not in ids for s in spans) == 1, "there is one root")
    for span in spans:
        times = (span.start_time_unix_nano, span.end_time_unix_nano)
        require(10**18 < times[0] <= times[1], "times are Unix nanoseconds")
    names = {span.name for span in spans}
    require(names.issuperset(sys.argv[2:]), f"{sys.argv[2:]} are among {names}")


if __name__ == "__main__":
    main()
