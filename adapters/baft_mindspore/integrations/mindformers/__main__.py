"""Print the directory to use as MindFormers' REGISTER_PATH."""

import sys
from pathlib import Path

if __name__ == "__main__":
    sys.stdout.write(f"{Path(__file__).resolve().parent}\n")
