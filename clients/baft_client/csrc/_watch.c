/* Bulk checks that Python objects are unchanged. After a training step none of them is in the CPU cache, so the cost is
 * memory latency, which only a tight loop can overlap. `adapter/watch.py` has the Python equivalents. */
#include "_python.h"

static PyObject *same_slots(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *sized, *lengths, *holders, *keys, *values;
    if (!PyArg_ParseTuple(args, "O!O!O!O!O!", &PyTuple_Type, &sized, &PyTuple_Type, &lengths, &PyTuple_Type, &holders,
                          &PyTuple_Type, &keys, &PyTuple_Type, &values))
        return NULL;
    Py_ssize_t n = PyTuple_Size(sized), m = PyTuple_Size(holders);
    if (PyTuple_Size(lengths) != n || PyTuple_Size(keys) != m || PyTuple_Size(values) != m)
        return PyErr_Format(PyExc_ValueError, "the columns have different lengths");
    for (Py_ssize_t i = 0; i < n; i++) __builtin_prefetch(PyTuple_GetItem(sized, i));
    for (Py_ssize_t i = 0; i < n; i++) {
        Py_ssize_t length = PyObject_Size(PyTuple_GetItem(sized, i));
        if (length < 0) return NULL;
        if (length != PyLong_AsSsize_t(PyTuple_GetItem(lengths, i))) return PyErr_Occurred() ? NULL : Py_NewRef(Py_False);
    }
    for (Py_ssize_t i = 0; i < m; i++) {
        PyObject *holder = PyTuple_GetItem(holders, i), *key = PyTuple_GetItem(keys, i);
        int is_dict = PyDict_CheckExact(holder) || PyDict_Check(holder);
        PyObject *value = is_dict ? PyDict_GetItemWithError(holder, key) : PyObject_GetItem(holder, key);
        if (!value && PyErr_Occurred()) return NULL;
        int same = (value ? value : Py_Ellipsis) == PyTuple_GetItem(values, i);
        if (!is_dict) Py_DECREF(value);
        if (!same) Py_RETURN_FALSE;
    }
    Py_RETURN_TRUE;
}

static PyObject *prefetch(PyObject *Py_UNUSED(module), PyObject *addresses) {
    char *data;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(addresses, &data, &size) < 0) return NULL;
    for (Py_ssize_t at = 0; at + 8 <= size; at += 8) {
        uint64_t address;
        memcpy(&address, data + at, 8);
        __builtin_prefetch((const void *)(uintptr_t)address, 0, 2); /* never faults */
    }
    Py_RETURN_NONE;
}

PyMethodDef baft_watch_functions[] = {
    {"same_slots", same_slots, METH_VARARGS, "same_slots(sized, lengths, holders, keys, values) -> bool"},
    {"prefetch", prefetch, METH_O, "prefetch(addresses): load the cache lines at these 64-bit addresses"},
    {NULL, NULL, 0, NULL},
};
