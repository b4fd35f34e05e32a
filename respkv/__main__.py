"""`python -m respkv` is the same as `respkv`."""

import sys

if __name__ == "__main__":
    if not sys.flags.safe_path:
        sys.path.append(sys.path.pop(0))  # search the working directory last, so that it cannot shadow libraries
    from respkv.cli import main

    sys.exit(main())
