"""A durable directory may be mounted below a file system that cannot sync (simulated)."""

import errno

import pytest

from baftd.storage.io.file_ops import OsFiles
from baftd.storage.io.mkdir import make_job_directory


class RootFails(OsFiles):
    code = errno.EIO

    def fsync_directory(self, path):
        if path == "/":
            raise OSError(self.code, "cannot sync")
        super().fsync_directory(path)


@pytest.mark.parametrize("code", [errno.EINVAL, errno.EROFS])
def test_only_unsupported_sync_of_an_ancestor_is_tolerated(tmp_path, code):
    files = RootFails()
    with pytest.raises(OSError, match="cannot sync"):
        make_job_directory(files, str(tmp_path), "job")
    files.code = code
    make_job_directory(files, str(tmp_path), "job")
    assert (tmp_path / "job").is_dir()
