"""What a rank's error points to. Accelerators' texts follow their sources and public reports."""

from __future__ import annotations

import pytest

from baftd.supervision.rank_errors import classify, signature, without_stacks

NCCL = "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:94\n"
NCCL2_SYSTEM = "RuntimeError: NCCL Async Error: unhandled system error (run with NCCL_DEBUG=INFO) \nNCCL Last Error: "
ECC = "RuntimeError: CUDA error: uncorrectable ECC error encountered"
ERRORS = {
    "hardware": [
        ECC,
        "torch.AcceleratorError: CUDA error: uncorrectable NVLink error detected during the execution",
        f"{NCCL}ncclUnhandledCudaError: Cuda failure 'uncorrectable ECC error encountered'",
        "jax.errors.JaxRuntimeError: INTERNAL: CUDA_ERROR_ECC_UNCORRECTABLE",
        "pynvml.NVMLError_GpuIsLost: GPU is lost",
        "RuntimeError: HIP error: hipErrorECCNotCorrectable",
        "RuntimeError: rtStreamSynchronize execute failed, reason=[hbm Multi-bit ECC error]",
        "RuntimeError: ACL stream synchronize failed, error code:507053",
        "RuntimeError: UCEError error occurs when execute",
        "RuntimeError: Triton Error [CUDA]: uncorrectable ECC error encountered",
        "ValueError: INTERNAL: Failed to launch: CUDA_ERROR_ECC_UNCORRECTABLE: uncorrectable ECC error encountered",
        "Exception: the worker failed: RuntimeError('CUDA error: uncorrectable ECC error encountered')",
        "RuntimeError: HBM MULTI BIT ECC ERROR.time is 17",
        "RuntimeError: NPU function error: UCE ERROR",
        "RuntimeError: rtDeviceSynchronize execution failed, reason=device mem error",
        "HW Exception by GPU node-2 (Agent handle: 0x55d0) reason :ECC",
        "Memory access fault by GPU node-4 (Agent handle: 0x55d0) on address 0x7f00. Reason: DRAM ECC failure.",
    ],
    "peer": [
        "RuntimeError: [third_party/gloo/gloo/transport/tcp/pair.cc:553] Connection closed by peer [127.0.0.1]:5525.",
        f"{NCCL}ncclRemoteError: A call failed possibly due to a network error",
        f"{NCCL}ncclSystemError: System call failed.\nLast error:\nsocketStartConnect: Connection refused",
        "torch.distributed.DistBackendError: NCCL communicator was aborted on rank 2.",
        "torch.distributed.DistBackendError: [Rank 2] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=9)",
        "RuntimeError: NCCL operation timed out",
        "RuntimeError: Work timed out during finalize",
        "torch.distributed.DistBackendError: NCCL AllReduce failed timed out after 600000 ms",
        "Aborting process on rank 2 due to timeout - collective operation timed out",
        f"{NCCL2_SYSTEM}socketStartConnect: Connection refused",
        "torch.distributed.DistStoreError: wait timeout after 600000ms",
        "RuntimeError: ACL stream synchronize failed, error code:507048",
        f"RuntimeError: HcclAllreduce, error code is 6\n{'advice ' * 200}\nEI0006: Getting socket times out.",
        "RuntimeError: reason=[suspect device mem error], which may be a UCE ERROR",
        "RuntimeError: Launch kernel failed, name:Default/AllReduce-op0",
        "RuntimeError: \n- Kernel error:\nLaunch kernel failed: Default/grad_reducer-Reducer/AllReduce-op1",
        "RuntimeError: Recv failed.",
        "jax.errors.JaxRuntimeError: UNKNOWN: Gloo all-reduce failed: Read timeout",
        "jax.errors.JaxRuntimeError: DEADLINE_EXCEEDED: Barrier timed out. Id: 3.",
        "RuntimeError: EI0012: SDMA memory copy task exception occurred. Remote rank: 1.",
        "RuntimeError: the call failed, error code is 507018\nEI0002: the wait has timed out",
        "RuntimeError: EI0015: Failed to collect cluster information of the communicator",
        "RuntimeError: CANN error: An error CQE occurred during operator execution.",
        "RuntimeError: CANN error: A timeout occurs when the Notify register waits for execution.",
        "RuntimeError: CANN error: The wait execution of the Notify register times out.",
        "RuntimeError: NPU function error: UB LINK ERROR",
        "RuntimeError: Sync stream failed:\nEE9999: event wait timeout occurred\nruntime result = 507011",
        "RuntimeError: Failed to connect to the meta server. Maybe it has exited.",
        "RuntimeError: DeepEP error: timeout (dispatch CPU)",
        "RuntimeError: Application timeout caused pair closure",
        "torch.distributed.DistBackendError: NCCL timeout in: NCCLUtils.cpp:153",
        f"{NCCL}ncclSystemError: System call failed.\nLast error:\nNET/IB: Got completion from peer 10.0.0.2<1>",
        "Terminating process because the JAX distributed service detected fatal errors.",
        "baftd.errors.Fenced: job j: another run has taken over.",
        "baftd.errors.RankError: job j: 1 of 2 ranks called resume() within 600 s: rank 1 never connected.",
        f"baftd.errors.BaftError: job j: rank 1 (pid 7 on node b) could not load its checkpoint: {ECC}",
    ],
    "own": [
        "ConnectionResetError: [Errno 104] Connection reset by peer",
        "requests.exceptions.ReadTimeout: Read timed out.",
        "RuntimeError: CUDA error: an illegal memory access was encountered",
        f"{NCCL}NCCL communicator was aborted on rank 0. Cuda failure 2 'out of memory'",
        f"{NCCL}ncclSystemError: System call failed.\nLast error:\nCall to ibv_create_cq failed",
        f"{NCCL2_SYSTEM}Call to ibv_create_cq failed",
        "TimeoutError: the read operation timed out after 5000 ms",
        "RuntimeError: Launch kernel failed: Default/BroadcastTo-op0",
        "RuntimeError: EZ9999: errorStr: A multi-bit ECC error occurs when fixpipe reads L0C.",
        "RuntimeError: EI0009: Device 0 transport init error.",
        "HW Exception by GPU node-2 (Agent handle: 0x55d0) reason :GPU Hang",
        "RuntimeError: the loss is NaN; look for an uncorrectable ECC error in dmesg",
        "RuntimeError: too slow, maybe a GPU is lost or the GPU has fallen off the bus",
        "RuntimeError: cannot parse the sample 'CUDA error: uncorrectable ECC error encountered'",
        "ValueError: unknown label CUDA error: uncorrectable ECC error encountered",
        "KeyError: 'CUDA_ERROR_ECC_UNCORRECTABLE'",
        "RuntimeError: the postal code 507053 does not exist",
        "RuntimeError: REDUCE ERROR, or a UCE ERROR",
        "IndexError: sample 507054 does not exist",
        'OSError: Original Traceback (most recent call last):\n  File "a.py", line 1\n    # EI0002\nOSError',
    ],
}


@pytest.mark.parametrize(("source", "error"), [(source, error) for source in ERRORS for error in ERRORS[source]])
def test_the_exception_decides_and_quoted_source_does_not(source: str, error: str) -> None:
    frames = '  File "train.py", line 9, in main\n    retry(step, on=("uncorrectable ECC error", DistStoreError))\n'
    summary = " ".join(f"rank 3 raised {error}".split())[:500]
    assert classify(summary, f"Traceback (most recent call last):\n{frames}{error}\n") == source


def test_a_wrapped_error_keeps_its_source() -> None:
    chain = f"{ECC}\n\nDuring handling of the above exception, another exception occurred:\n\n{ERRORS['peer'][0]}\n"
    assert classify(f"rank 0 raised {ERRORS['peer'][0]}", chain) == "hardware"


def test_mindspores_call_stack_is_left_out_of_a_summary() -> None:
    parts = ["RuntimeError:", "- Kernel error:", "Launch failed", "- C++ Call Stack: (For developers)", "op.cc:671"]
    assert without_stacks(f"\n{'-' * 52}\n".join(parts)) == "RuntimeError: - Kernel error: Launch failed"


def test_signatures_ignore_ranks_files_devices_and_steps() -> None:
    errors = [
        "raised OSError: [Errno 5] Input/output error: '{name}'",
        "raised OSError: [Errno 116] Stale file handle: '{name}'",
        "raised ValueError: can't read /data/{name} or {name}.idx on node {name}",
        "raised FloatingPointError: the loss of step {n} on cuda:{n} is not finite",
        "raised torch.OutOfMemoryError: CUDA out of memory. Tried to allocate {n}.00 {unit}. GPU {n} has",
        "raised RuntimeError: the call failed, error code:507011",
        "raised RuntimeError: the call failed, error code is 507015",
        "raised RuntimeError: the call failed, error code is 507018",
        "(pid {n}) was killed by SIGKILL",
        "(pid {n}) was killed by SIGSEGV",
    ]
    first, second = (
        [signature(f"rank {n} " + error.format(n=n, name=name, unit=unit)) for error in errors]
        for n, name, unit in [(3, "books", "MiB"), (17, "wiki", "GiB")]
    )
    assert first == second
    assert len(set(first)) == len(errors)
