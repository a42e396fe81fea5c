/* Bulk checks that Python objects are unchanged. After a training step none of them is in the CPU cache, so the cost is
 * memory latency, which only a tight loop can overlap. The callers have Python equivalents. */
#include "_python.h"

enum { AHEAD = 8 }; /* iterations between a prefetch and the use of its memory */
enum { DICT_KEYS = 4 }; /* the word of a dict that points to its table; only used to prefetch */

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
        if (i + 2 * AHEAD < m) {
            PyObject *later = PyTuple_GetItem(holders, i + 2 * AHEAD);
            __builtin_prefetch(PyTuple_GetItem(keys, i + 2 * AHEAD));
            for (int line = 0; line < 3 && PyDict_CheckExact(later); line++)
                __builtin_prefetch(((char **)later)[DICT_KEYS] + 64 * line);
        }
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

static PyObject *same_members(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *container, *members, *value;
    if (!PyArg_ParseTuple(args, "OO!", &container, &PyTuple_Type, &members)) return NULL;
    Py_ssize_t n = PyTuple_Size(members), i = 0, at = 0;
    if (PyList_CheckExact(container) && PyList_Size(container) == n) {
        while (i < n && PyList_GetItem(container, i) == PyTuple_GetItem(members, i)) i++;
    } else if (PyDict_Check(container) && PyDict_Size(container) == n) {
        while (i < n && PyDict_Next(container, &at, NULL, &value) && value == PyTuple_GetItem(members, i)) i++;
    } else {
        Py_RETURN_FALSE;
    }
    return PyBool_FromLong(i == n);
}

/* The 64-bit words of torch's objects. The caller finds the offsets, and checks the results against torch's own. */
typedef const uint64_t *words;
enum { INLINE_DIMS = 5, STORAGE_OFFSET = 2 * INLINE_DIMS, NUMEL, DTYPE, VERSION = 2 };

static inline uint64_t mix(uint64_t hash, uint64_t word) {
    hash = (hash ^ word) * 0xD6E8FEB86659FD93ull;
    return hash ^ hash >> 32;
}

static PyObject *read_tensors(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *tensors;
    const unsigned char *itemsizes;
    Py_ssize_t n, known;
    int impl_at, storage_at, data_at, counter_at, sizes_at;
    if (!PyArg_ParseTuple(args, "O!ny#(iiiii)", &PyList_Type, &tensors, &n, &itemsizes, &known, &impl_at, &storage_at,
                          &data_at, &counter_at, &sizes_at))
        return NULL;
    if (n < 0 || n > known || n > PyList_Size(tensors)) return PyErr_Format(PyExc_ValueError, "too few tensors");
    uint64_t *columns = PyMem_Malloc(4 * 8 * (size_t)n + 1);
    if (!columns) return PyErr_NoMemory();
    /* Three objects lead to each other, so a tensor passes three stages, AHEAD iterations apart, before it is read. */
    words *at = (words *)columns;
    for (Py_ssize_t i = -3 * AHEAD; i < n; i++) {
        Py_ssize_t object = i + 3 * AHEAD, impl = i + 2 * AHEAD, leaves = i + AHEAD;
        if (object < n) __builtin_prefetch((at[object] = (words)PyList_GetItem(tensors, object)) + impl_at);
        if (impl >= 0 && impl < n) {
            at[impl] = (words)at[impl][impl_at];
            for (int word = storage_at; word < sizes_at + DTYPE; word += 8) __builtin_prefetch(at[impl] + word);
            __builtin_prefetch(at[impl] + sizes_at + DTYPE);
        }
        if (leaves >= 0 && leaves < n) {
            __builtin_prefetch((const void *)(at[leaves][storage_at] + 8 * data_at));
            __builtin_prefetch((const void *)(at[leaves][counter_at] + 8 * VERSION));
        }
        if (i < 0) continue;
        words storage = (words)at[i][storage_at], counter = (words)at[i][counter_at], fields = at[i] + sizes_at;
        uint64_t dims = fields[-1], hash = mix(dims << 32, (uint16_t)fields[DTYPE]);
        words sizes = dims > INLINE_DIMS ? (words)fields[0] : fields;
        words strides = sizes + (dims > INLINE_DIMS ? dims : INLINE_DIMS);
        for (uint64_t d = 0; d < dims; d++) hash = mix(mix(hash, sizes[d]), strides[d]);
        at[i] = (words)(storage && fields[NUMEL] ? storage[data_at] + fields[STORAGE_OFFSET] * itemsizes[i] : 0);
        columns[n + i] = fields[NUMEL];
        columns[2 * n + i] = counter ? (uint32_t)counter[VERSION] : 0;
        columns[3 * n + i] = hash;
    }
    PyObject *result = Py_BuildValue("y#y#y#y#", columns, 8 * n, columns + n, 8 * n, columns + 2 * n, 8 * n,
                                     columns + 3 * n, 8 * n);
    PyMem_Free(columns);
    return result;
}

static PyObject *read_requires_grad(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *tensors;
    int impl_at, meta_at, flag_at; /* two words and a byte */
    if (!PyArg_ParseTuple(args, "O!(iii)", &PyList_Type, &tensors, &impl_at, &meta_at, &flag_at)) return NULL;
    Py_ssize_t n = PyList_Size(tensors);
    PyObject *result = PyBytes_FromStringAndSize(NULL, n);
    if (!result) return NULL;
    char *flags = PyBytes_AsString(result);
    for (Py_ssize_t i = 0; i < n; i++) {
        words impl = (words)((words)PyList_GetItem(tensors, i))[impl_at];
        const char *meta = (const char *)impl[meta_at];
        flags[i] = meta ? meta[flag_at] : 0;
    }
    return result;
}

/* The start of an ndarray in NumPy's stable ABI. */
typedef struct {
    PyObject_HEAD
    uintptr_t data;
    int dims;
    const Py_ssize_t *sizes, *strides;
    uintptr_t base, dtype;
} ndarray;

static PyObject *hash_arrays(PyObject *Py_UNUSED(module), PyObject *arrays) {
    Py_ssize_t n = PyList_Size(arrays);
    uint64_t hash = 1;
    for (Py_ssize_t i = 0; i < n; i++) __builtin_prefetch(&((ndarray *)PyList_GetItem(arrays, i))->dtype);
    for (Py_ssize_t i = 0; i < n; i++) __builtin_prefetch(((ndarray *)PyList_GetItem(arrays, i))->sizes);
    for (Py_ssize_t i = 0; i < n; i++) {
        const ndarray *array = (ndarray *)PyList_GetItem(arrays, i);
        hash = mix(mix(hash, array->data), array->dtype);
        for (int d = 0; d < array->dims; d++) hash = mix(hash, (uint64_t)array->sizes[d]);
    }
    return n < 0 ? NULL : PyLong_FromUnsignedLongLong(hash);
}

static PyObject *read_addresses(PyObject *Py_UNUSED(module), PyObject *arrays) {
    Py_ssize_t n = PyList_Size(arrays);
    PyObject *result = n < 0 ? NULL : PyList_New(n);
    for (Py_ssize_t i = 0; result && i < n; i++) {
        PyObject *address = PyLong_FromSize_t(((ndarray *)PyList_GetItem(arrays, i))->data);
        if (!address || PyList_SetItem(result, i, address)) Py_CLEAR(result);
    }
    return result;
}

PyMethodDef baft_watch_functions[] = {
    {"read_addresses", read_addresses, METH_O, "read_addresses(ndarrays) -> the address of each"},
    {"hash_arrays", hash_arrays, METH_O, "hash_arrays(ndarrays) -> a hash of their addresses, shapes and dtypes"},
    {"same_slots", same_slots, METH_VARARGS, "same_slots(sized, lengths, holders, keys, values) -> bool"},
    {"same_members", same_members, METH_VARARGS, "same_members(list | dict, members) -> bool"},
    {"read_tensors", read_tensors, METH_VARARGS, "read_tensors(tensors, count, itemsizes, offsets) -> four columns"},
    {"read_requires_grad", read_requires_grad, METH_VARARGS, "read_requires_grad(tensors, offsets) -> a byte each"},
    {NULL, NULL, 0, NULL},
};
