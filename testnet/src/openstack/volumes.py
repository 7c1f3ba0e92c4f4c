"""A mock of Cinder: as much of its API as Heat and Nova need to boot from a volume.

It checks no tokens, enforces no quota, and stores no data. Its records are in `volumes.json`.
"""

import json
import sys
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

FILE = Path("volumes.json")
LOCK = threading.Lock()
VOLUMES: dict[str, Any] = json.loads(FILE.read_text()) if FILE.exists() else {}
Answer = tuple[int, Any]
NOT_FOUND: Answer = 404, {"itemNotFound": {"code": 404, "message": "It could not be found."}}


def create(wanted: dict[str, Any]) -> Answer:
    key = str(uuid.uuid4())
    VOLUMES[key] = {
        "id": key, "name": wanted["name"], "size": wanted["size"], "status": "available",
        "availability_zone": wanted.get("availability_zone") or "nova", "attachments": [],
        "bootable": str(bool(wanted.get("imageRef"))).lower(), "metadata": {}, "description": None,
        "volume_type": None, "snapshot_id": None, "created_at": "2000-01-01T00:00:00"}
    return 202, {"volume": VOLUMES[key]}


def attachment_of(volume: dict[str, Any]) -> Answer:
    return 200, {"attachment": {"id": volume["attachments"][0]["attachment_id"],
                                "connection_info": {"driver_volume_type": "fake"}}}


def attachment(method: str, key: str) -> Answer:
    for volume in VOLUMES.values():
        if any(one["attachment_id"] == key for one in volume["attachments"]):
            if method == "DELETE":
                volume.update(status="available", attachments=[])
                return 200, {"attachments": []}
            if method == "POST":
                volume["status"] = "in-use"
            return attachment_of(volume)
    return NOT_FOUND


def answer(method: str, path: list[str], body: Any) -> Answer:
    match method, path:
        case "GET", []:
            return 200, {"versions": [{"id": "v3.0", "status": "CURRENT", "links": [],
                                       "min_version": "3.0", "version": "3.70"}]}
        case "GET", ["limits"]:
            return 200, {"limits": {"absolute": {
                "maxTotalVolumes": -1, "totalVolumesUsed": len(VOLUMES),
                "maxTotalVolumeGigabytes": 1000,
                "totalGigabytesUsed": sum(one["size"] for one in VOLUMES.values())}}}
        case "GET", ["os-availability-zone"]:
            zone = {"zoneName": "nova", "zoneState": {"available": True}}
            return 200, {"availabilityZoneInfo": [zone]}
        case "GET", ["volumes"]:
            return 200, {"volumes": list(VOLUMES.values())}
        case "POST", ["volumes"]:
            return create(body["volume"])
        case "GET", ["volumes", key] if key in VOLUMES:
            return 200, {"volume": VOLUMES[key]}
        case "POST", ["volumes", key, "action"] if key in VOLUMES and "os-extend" in body:
            VOLUMES[key]["size"] = body["os-extend"]["new_size"]
            return 202, {}
        case "DELETE", ["volumes", key] if key in VOLUMES:
            if VOLUMES[key]["attachments"]:
                return 400, {"badRequest": {"code": 400, "message": "The volume is attached."}}
            del VOLUMES[key]
            return 202, {}
        case "POST", ["attachments"] if body["attachment"]["volume_uuid"] in VOLUMES:
            volume = VOLUMES[body["attachment"]["volume_uuid"]]
            volume.update(status="reserved", attachments=[
                {"attachment_id": str(uuid.uuid4()),
                 "server_id": body["attachment"]["instance_uuid"]}])
            return attachment_of(volume)
        case _, ["attachments", key, *_]:
            return attachment(method, key)
    return NOT_FOUND


class Handler(BaseHTTPRequestHandler):
    def serve(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "null")
        path = [part for part in self.path.split("?")[0].split("/") if part not in ("", "v3")]
        with LOCK:
            status, content = answer(self.command, path, body)
            text = json.dumps(content).encode()
            if self.command != "GET":
                FILE.write_text(json.dumps(VOLUMES))
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_GET = do_POST = do_PUT = do_DELETE = serve


ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
