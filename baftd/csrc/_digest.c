/* The daemon's chunk digest, on the copy engine's instruction sets.
 * See storage/base/hasher.py and memory/memory_file.py for the contracts. */
#include "_abi.h"

#include <errno.h>
#include <setjmp.h>
#include <signal.h>
#include <string.h>

#include "_engine.h"

#define STATE_BYTES (sizeof(baft_hash) + _Alignof(baft_hash))

static _Thread_local sigjmp_buf *volatile recovery; /* set while this thread reads a mapping */
static struct sigaction previous_action;

static void on_sigbus(int number, siginfo_t *info, void *Py_UNUSED(context)) {
    if (info->si_code > 0 && recovery) siglongjmp(*recovery, 1); /* a fault, not kill() */
    sigaction(number, &previous_action, NULL);
    raise(number);
}

/* Call `work` without the GIL. If it reads a truncated mapping or a failed page, raise OSError and return false.
 * The handler is installed at first use, so that a trainer, which only imports this module, keeps its own. It is
 * installed again after a reset: a library that restores its signals through Python knows nothing of it. */
static bool run_guarded(void (*work)(void *), void *argument) {
    static bool installed;
    struct sigaction current;
    bool was_reset = sigaction(SIGBUS, NULL, &current) == 0 && current.sa_handler == SIG_DFL;
    if (!installed || was_reset) { /* with SA_NODEFER, the jump has no signal mask to restore */
        struct sigaction action = {.sa_sigaction = on_sigbus, .sa_flags = SA_SIGINFO | SA_NODEFER};
        sigemptyset(&action.sa_mask);
        installed = sigaction(SIGBUS, &action, &previous_action) == 0;
    }
    sigjmp_buf here;
    volatile bool complete = false;
    Py_BEGIN_ALLOW_THREADS
    if (sigsetjmp(here, 0) == 0) {
        recovery = &here;
        work(argument);
        complete = true;
    }
    recovery = NULL;
    Py_END_ALLOW_THREADS
    if (!complete) {
        errno = EFAULT;
        PyErr_SetFromErrno(PyExc_OSError);
    }
    return complete;
}

/* "O&" converter from the result of new_state(). Python does not align it as xxh3 requires. */
static int as_state(PyObject *object, baft_hash **state) {
    if (!PyByteArray_Check(object) || PyByteArray_Size(object) != STATE_BYTES) {
        PyErr_SetString(PyExc_TypeError, "expected the result of new_state()");
        return 0;
    }
    char *bytes = PyByteArray_AsString(object);
    *state = (baft_hash *)(void *)(bytes + -(uintptr_t)bytes % _Alignof(baft_hash));
    return 1;
}

static PyObject *new_state(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args)) {
    baft_hash *state;
    PyObject *object = PyByteArray_FromStringAndSize(NULL, STATE_BYTES);
    if (object && as_state(object, &state)) baft_cpu->hash_reset(state);
    return object;
}

typedef struct {
    baft_hash *state;
    unsigned long long address, nbytes, fields;
    bool found;
} update_call;

static void run_update(void *argument) {
    update_call *call = argument;
    const uint8_t *from = (const uint8_t *)(uintptr_t)call->address;
    call->found = baft_cpu->hash_scan(call->state, from, (size_t)call->nbytes, call->fields);
}

static PyObject *update(PyObject *Py_UNUSED(module), PyObject *args) {
    update_call call;
    if (!PyArg_ParseTuple(args, "O&KKK:update", as_state, &call.state, &call.address, &call.nbytes, &call.fields)) return NULL;
    return run_guarded(run_update, &call) ? PyBool_FromLong(call.found) : NULL;
}

static PyObject *finish(PyObject *Py_UNUSED(module), PyObject *object) {
    baft_hash *state;
    uint8_t digest[BAFT_DIGEST];
    if (!as_state(object, &state)) return NULL;
    baft_cpu->hash_finish(state, digest);
    return PyBytes_FromStringAndSize((const char *)digest, BAFT_DIGEST);
}

typedef struct {
    unsigned long long address;
    const char *spans; /* pairs of 64-bit offset and length */
    size_t count;
    uint8_t *digests;
} digest_call;

static void run_digest(void *argument) {
    const digest_call *call = argument;
    for (size_t i = 0; i < call->count; i++) {
        baft_hash state;
        uint64_t span[2];
        memcpy(span, call->spans + i * sizeof span, sizeof span);
        baft_cpu->hash_reset(&state);
        baft_cpu->hash_update(&state, (const uint8_t *)(uintptr_t)(call->address + span[0]), (size_t)span[1]);
        baft_cpu->hash_finish(&state, call->digests + i * BAFT_DIGEST);
    }
}

static PyObject *digest_mapped(PyObject *Py_UNUSED(module), PyObject *args) {
    digest_call call;
    PyObject *spans;
    if (!PyArg_ParseTuple(args, "KS:digest_mapped", &call.address, &spans)) return NULL;
    call.spans = PyBytes_AsString(spans);
    call.count = (size_t)PyBytes_Size(spans) / sizeof(uint64_t[2]);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(call.count * BAFT_DIGEST));
    if (!result) return NULL;
    call.digests = (uint8_t *)PyBytes_AsString(result);
    if (!run_guarded(run_digest, &call)) Py_CLEAR(result);
    return result;
}

static PyMethodDef functions[] = {
    {"digest_mapped", digest_mapped, METH_VARARGS, "digest_mapped(address, spans) -> the digest of each span"},
    {"new_state", new_state, METH_NOARGS, "new_state() -> the state of an empty digest"},
    {"update", update, METH_VARARGS, "update(state, address, nbytes, fields) -> whether a field has all its bits set"},
    {"finish", finish, METH_O, "finish(state) -> digest"},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "baftd._digest", "Native chunk digests.", -1,
                                        functions, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__digest(void) {
    baft_choose_isa();
    if (!baft_cpu->digests) return PyErr_Format(PyExc_ImportError, "baftd._digest was built without xxhash");
    return PyModule_Create(&definition);
}
