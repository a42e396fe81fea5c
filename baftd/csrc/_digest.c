/* The daemon's chunk digest, on the copy engine's instruction sets.
 * See storage/base/hasher.py and memory/_memory_file.py for the contracts. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <setjmp.h>
#include <signal.h>
#include <string.h>

#include "_engine.h"

#define STATE_BYTES (sizeof(baft_hash) + _Alignof(baft_hash))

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

static PyObject *update(PyObject *Py_UNUSED(module), PyObject *args) {
    baft_hash *state;
    unsigned long long address, nbytes, fields;
    bool found;
    if (!PyArg_ParseTuple(args, "O&KKK:update", as_state, &state, &address, &nbytes, &fields)) return NULL;
    Py_BEGIN_ALLOW_THREADS
    found = baft_cpu->hash_scan(state, (const uint8_t *)(uintptr_t)address, (size_t)nbytes, fields);
    Py_END_ALLOW_THREADS
    return PyBool_FromLong(found);
}

static PyObject *finish(PyObject *Py_UNUSED(module), PyObject *object) {
    baft_hash *state;
    uint8_t digest[BAFT_DIGEST];
    if (!as_state(object, &state)) return NULL;
    baft_cpu->hash_finish(state, digest);
    return PyBytes_FromStringAndSize((const char *)digest, BAFT_DIGEST);
}

static _Thread_local sigjmp_buf *volatile recovery; /* set while this thread reads a mapping */
static struct sigaction previous_action;

static void on_sigbus(int number, siginfo_t *info, void *Py_UNUSED(context)) {
    if (info->si_code > 0 && recovery) siglongjmp(*recovery, 1); /* a fault, not kill() */
    sigaction(number, &previous_action, NULL);
    raise(number);
}

/* Install the handler at first use, so that a trainer, which only imports this module, keeps its own. Needs the GIL. */
static bool catch_sigbus(void) {
    static bool installed;
    struct sigaction action = {.sa_sigaction = on_sigbus, .sa_flags = SA_SIGINFO};
    sigemptyset(&action.sa_mask);
    return installed = installed || sigaction(SIGBUS, &action, &previous_action) == 0;
}

typedef struct {
    uint64_t offset, nbytes;
} span;

/* Not inlined, so that none of its variables is live across sigsetjmp(). */
__attribute__((noinline)) static void digest_spans(uintptr_t address, const char *spans, size_t count, uint8_t *digests) {
    for (size_t i = 0; i < count; i++) {
        baft_hash state;
        span chunk;
        memcpy(&chunk, spans + i * sizeof chunk, sizeof chunk);
        baft_cpu->hash_reset(&state);
        baft_cpu->hash_update(&state, (const uint8_t *)(address + chunk.offset), (size_t)chunk.nbytes);
        baft_cpu->hash_finish(&state, digests + i * BAFT_DIGEST);
    }
}

static bool try_digest_spans(uintptr_t address, const char *spans, size_t count, uint8_t *digests) {
    sigjmp_buf here;
    if (sigsetjmp(here, 1)) {
        recovery = NULL;
        return false;
    }
    recovery = &here;
    digest_spans(address, spans, count, digests);
    recovery = NULL;
    return true;
}

static PyObject *digest_mapped(PyObject *Py_UNUSED(module), PyObject *args) {
    unsigned long long address;
    PyObject *table;
    if (!PyArg_ParseTuple(args, "KS:digest_mapped", &address, &table)) return NULL;
    if (!catch_sigbus()) return PyErr_SetFromErrno(PyExc_OSError);
    size_t count = (size_t)PyBytes_Size(table) / sizeof(span);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(count * BAFT_DIGEST));
    if (!result) return NULL;
    const char *spans = PyBytes_AsString(table);
    uint8_t *digests = (uint8_t *)PyBytes_AsString(result);
    bool complete;
    Py_BEGIN_ALLOW_THREADS
    complete = try_digest_spans((uintptr_t)address, spans, count, digests);
    Py_END_ALLOW_THREADS
    if (complete) return result;
    Py_DECREF(result);
    return Py_BuildValue("");
}

static PyMethodDef functions[] = {
    {"digest_mapped", digest_mapped, METH_VARARGS, "digest_mapped(address, spans) -> digests, or None after SIGBUS"},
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
