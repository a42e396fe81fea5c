"""Next steps that several messages share. A user who has installed a wheel has neither the manual nor the source."""

LAUNCH_CALLBACK_ADVICE = (
    "The callback needs MindSpore 2.8 or newer, a C++17 compiler, and jit_level O0 or O1 without the GE backend. "
    "A script must import baft_mindspore before it compiles a graph. With fewer than 12 cores, it must also call "
    "`mindspore.runtime.dispatch_threads_num(2)`."
)

SELFTEST_ADVICE = (
    "Run `baftd selftest --framework mindspore` once in the training environment, while the devices are idle."
)

_REQUIREMENTS = {
    "torch": ("torch>=2.6",),
    "mindspore": ("mindspore>=2.7.1,<3", "numpy>=1.24,<2"),
    "jax": ("jax>=0.10",),
    "object": ("obstore>=0.11",),
}


def format_install_command(extra: str) -> str:
    """Return the command that installs the packages of one of baftd's extras, without baftd's wheel or source."""
    return "pip install " + " ".join(f"'{requirement}'" for requirement in _REQUIREMENTS[extra])
