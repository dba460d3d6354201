"""Runs moto, an implementation of S3, on loopback for tests/s3.rs, with one bucket named "bucket".

Usage: s3_server.py [CERT KEY CA]. Prints its URL, then evaluates each line of standard input as a Python expression and
prints the result on one line. It exits at the end of the input.
"""

import io
import logging
import os
import re
import sys
import threading
import urllib.parse

for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
    del os.environ[name]
os.environ.update(AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)

import boto3  # noqa: E402
from moto.server import create_backend_app  # noqa: E402
from s3_proxy import Proxy  # noqa: E402
from werkzeug.serving import make_server  # noqa: E402

moto = create_backend_app("s3")
requests = []
# "hold parts" and "hold downloads": those requests get no response. "refuse": the Nth request of the Nth backup fails.
# "read only": all writes fail. "hold one tick": the next tick is stored, but gets no response.
# "unsorted": listings are in descending order. "whole objects": ranges are ignored. "range with 200": as rclone answers.
faults = set()
held = []
proxies = []
requests_by_backup = {}


def is_refused(path):
    if not path.startswith("/bucket/p/2"):
        return False
    backup = path.split("/")[3].removesuffix(".complete")
    number = requests_by_backup[backup] = requests_by_backup.get(backup, -1) + 1
    return number == list(requests_by_backup).index(backup)


def application(environ, start_response):
    method, path = environ["REQUEST_METHOD"], environ["PATH_INFO"]
    requests.append(f"{method} {path}")
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    environ["wsgi.input"] = io.BytesIO(body)
    is_part, is_download = "partNumber" in environ["QUERY_STRING"], "HTTP_RANGE" in environ
    if (is_part and "hold parts" in faults) or (is_download and "hold downloads" in faults):
        held.append(path)
        threading.Event().wait()
    if method == "PUT" and "/changes/" in path and "hold one tick" in faults:
        faults.remove("hold one tick")
        held.append(path)
        moto(environ, start_response)
        threading.Event().wait()
    is_write = method in ("PUT", "POST")
    if (is_write and "read only" in faults) or ("refuse" in faults and method != "DELETE" and is_refused(path)):
        start_response("403 Forbidden", [])
        return [b"refused by the test"]
    if is_download and "whole objects" in faults:
        del environ["HTTP_RANGE"]
    if is_download and "range with 200" in faults:
        return moto(environ, lambda status, headers: start_response(status.replace("206", "200"), headers))
    if "list-type" in environ["QUERY_STRING"] and "unsorted" in faults:
        return unsorted_listing(environ, start_response)
    return moto(environ, start_response)


def unsorted_listing(environ, start_response):
    query = dict(urllib.parse.parse_qsl(environ["QUERY_STRING"]))
    start = query.pop("start-after", "~")
    environ["QUERY_STRING"] = urllib.parse.urlencode(query)
    listing = b"".join(moto(environ, lambda status, headers: None)).decode()
    objects = re.findall("<Contents>.*?</Contents>", listing, re.DOTALL)
    after = [item for item in reversed(objects) if re.search("<Key>(.*)</Key>", item)[1] < start]
    rest = re.sub("<Contents>.*?</Contents>", "", listing, flags=re.DOTALL)
    start_response("200 OK", [])
    return [rest.replace("</ListBucketResult>", "".join(after) + "</ListBucketResult>").encode()]


def keys_of(prefix):
    return [item["Key"] for item in s3.list_objects_v2(Bucket="bucket", Prefix=prefix).get("Contents", [])]


def get(key):
    return s3.get_object(Bucket="bucket", Key=key)["Body"].read()


def put(key, body=b""):
    s3.put_object(Bucket="bucket", Key=key, Body=body)


def delete(key):
    s3.delete_object(Bucket="bucket", Key=key)


def start_proxy(seed):
    proxies.append(Proxy(server.port, seed))
    return proxies[-1].url


def uploads():
    return len(s3.list_multipart_uploads(Bucket="bucket").get("Uploads", []))


logging.getLogger("werkzeug").setLevel(logging.ERROR)
tls = sys.argv[1:]
server = make_server("127.0.0.1", 0, application, threaded=True, ssl_context=tuple(tls[:2]) or None)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"{'https' if tls else 'http'}://127.0.0.1:{server.port}"
s3 = boto3.client(
    "s3",
    endpoint_url=url,
    region_name="us-east-1",
    aws_access_key_id="dummy",
    aws_secret_access_key="dummy",
    verify=tls[2] if tls else None,
)
s3.create_bucket(Bucket="bucket")
print(url, flush=True)
for line in sys.stdin:
    print(eval(line), flush=True)
