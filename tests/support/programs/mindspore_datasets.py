"""Build MindSpore pipelines over numbered samples, in files of uneven length."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Iterator
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import numpy as np
from mindspore import dataset
from mindspore.mindrecord import FileWriter

FILES = [range(*ends) for ends in pairwise(accumulate((0, 19, 2, 9, 1, 26, 5, 11)))]
"""The samples in each file."""
SAMPLES = np.arange(FILES[-1].stop, dtype=np.int64)


def _checksum(data: bytes) -> bytes:
    """Return TFRecord's masked CRC-32C."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def _tfrecord(sample: int) -> bytes:
    def field(number: int, payload: bytes) -> bytes:
        return bytes([number << 3 | 2, len(payload)]) + payload

    example = field(1, field(1, field(1, b"x") + field(2, field(3, field(1, bytes([sample]))))))
    length = struct.pack("<Q", len(example))
    return length + _checksum(length) + example + _checksum(example)


def write_files() -> None:
    """Write the samples to the working directory, in each format."""
    for number, samples in enumerate(FILES):
        Path(f"{number}.txt").write_text("".join(f"{each}\n" for each in samples))
        Path(f"{number}.tfrecord").write_bytes(b"".join(map(_tfrecord, samples)))
        lines = [json.dumps({"sentence1": str(each), "sentence2": "", "label": "0"}) for each in samples]
        Path(f"{number}.json").write_text("\n".join(lines))
        writer = FileWriter(f"{number}.mindrecord", overwrite=True)
        writer.add_schema({"x": {"type": "int64"}})
        writer.write_raw_data([{"x": each} for each in samples])
        writer.commit()


def _files(suffix: str) -> list[str]:
    return [f"{number}.{suffix}" for number in range(len(FILES))]


def _stream() -> Iterator[tuple[Any]]:
    yield from zip(SAMPLES)


SOURCES: dict[str, Callable[..., Any]] = {
    "text": lambda **options: dataset.TextFileDataset(_files("txt"), **options),
    "csv": lambda **options: dataset.CSVDataset(_files("txt"), column_defaults=[0], column_names=["x"], **options),
    "clue": lambda **options: dataset.CLUEDataset(_files("json"), **options).project("sentence1"),
    "tfrecord": lambda **options: dataset.TFRecordDataset(_files("tfrecord"), **options),
    "mindrecord": lambda **options: dataset.MindDataset(_files("mindrecord"), **options),
    "slices": lambda **options: dataset.NumpySlicesDataset({"x": SAMPLES}, **options),
    "indexed": lambda **options: dataset.GeneratorDataset(list(_stream()), ["x"], **options),
    "stream": lambda **options: dataset.GeneratorDataset(_stream, ["x"], **options),
}
