import os
import sys
from importlib import import_module

from jobs import main

name, port = sys.argv[1:]
for prefix in ("LANGSMITH", "LANGCHAIN"):
    os.environ.update({f"{prefix}_TRACING": "false", f"{prefix}_TRACING_V2": "false"})
os.environ["REDIS_OM_URL"] = f"redis://127.0.0.1:{port}"  # redis-om reads it at import
main({name: import_module(f"documents.{name}").start}, name, port)
