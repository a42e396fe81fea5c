/* The daemon's chunk digest, on the copy engine's instruction sets. See storage/base/hasher.py for the contract. */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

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

static PyMethodDef functions[] = {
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
