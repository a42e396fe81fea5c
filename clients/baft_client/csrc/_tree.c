/* The common values of a state tree, in the bytes that `baftd.checkpoint.serialization.state_tree` gives them. Every
 * step encodes its auxiliary state, and with cold caches the Python encoder took a fifth of the stall. */
#include "_python.h"

enum { MAX_DEPTH = 32, MAX_LENGTH = 1 << 30, TUPLE = 1, MAX_HEADER = 9 };

typedef struct {
    char *data;
    size_t size, capacity;
    PyObject *encode_other;
} output;

static bool append(output *out, const char *data, size_t size) {
    if (out->size + size > out->capacity) {
        char *larger = PyMem_Realloc(out->data, out->capacity = 2 * (out->size + size) + 16384);
        if (!larger) return PyErr_NoMemory();
        out->data = larger;
    }
    memcpy(out->data + out->size, data, size);
    out->size += size;
    return true;
}

/* Append a tag and a big-endian number of `width` bytes. */
static bool header(output *out, int tag, int width, uint64_t number) {
    char data[MAX_HEADER] = {(char)tag};
    for (int i = width; i; i--, number >>= 8) data[i] = (char)number;
    return append(out, data, 1 + (size_t)width);
}

/* Append the shortest form of a number: `fixed + number` below `limit`, or else `tag` with 2^`power` bytes, the next
 * tag with twice as many, and so on. */
static bool shortest(output *out, uint64_t number, int fixed, uint64_t limit, int tag, int power) {
    if (number < limit) return header(out, fixed + (int)number, 0, 0);
    for (; power < 3 && number >> (8 << power); power++) tag++;
    return header(out, tag, 1 << power, number);
}

static bool encode(output *out, PyObject *value, int depth);

static bool encode_items(output *out, PyObject *items, int depth) {
    Py_ssize_t n = PySequence_Size(items);
    bool ok = shortest(out, (uint64_t)n, 0x90, 16, 0xDC, 1), is_list = PyList_CheckExact(items);
    for (Py_ssize_t i = 0; ok && i < n; i++) {
        PyObject *item = is_list ? PyList_GetItem(items, i) : PyTuple_GetItem(items, i);
        if (is_list && item && i + 8 < PyList_Size(items)) __builtin_prefetch(PyList_GetItem(items, i + 8));
        ok = item && encode(out, item, depth);
    }
    return ok;
}

/* A tuple is an extension type. Its header has the size of the items, so it is written last and moved before them. */
static bool encode_tuple(output *out, PyObject *value, int depth) {
    size_t start = out->size;
    if (!encode_items(out, value, depth)) return false;
    size_t size = out->size - start;
    bool is_fixed = size <= 16 && !(size & (size - 1));
    if (!(is_fixed ? header(out, 0xD4 + __builtin_ctzl(size), 0, 0) : shortest(out, size, 0, 0, 0xC7, 0))) return false;
    if (!header(out, TUPLE, 0, 0)) return false;
    char head[MAX_HEADER + 1];
    size_t length = out->size - start - size;
    memcpy(head, out->data + start + size, length);
    memmove(out->data + start + length, out->data + start, size);
    memcpy(out->data + start, head, length);
    return true;
}

static bool has_string_keys(PyObject *dict) {
    PyObject *key;
    for (Py_ssize_t at = 0; PyDict_Next(dict, &at, &key, NULL);)
        if (!PyUnicode_CheckExact(key)) return false;
    return true;
}

static bool encode_dict(output *out, PyObject *dict, int depth) {
    PyObject *key, *item;
    Py_ssize_t left = PyDict_Size(dict);
    bool ok = shortest(out, (uint64_t)left, 0x80, 16, 0xDE, 1);
    for (Py_ssize_t at = 0; ok && PyDict_Next(dict, &at, &key, &item); left--) {
        Py_INCREF(item);
        ok = encode(out, key, depth) && encode(out, item, depth);
        Py_DECREF(item);
    }
    return ok && (!left || PyErr_Format(PyExc_RuntimeError, "dictionary changed size during iteration"));
}

static bool encode(output *out, PyObject *value, int depth) {
    Py_ssize_t size;
    if (PyUnicode_CheckExact(value)) {
        const char *text = PyUnicode_AsUTF8AndSize(value, &size);
        if (text && size < MAX_LENGTH) return shortest(out, size, 0xA0, 32, 0xD9, 0) && append(out, text, size);
        PyErr_Clear(); /* a lone surrogate */
    } else if (value == Py_None || PyBool_Check(value)) {
        return header(out, value == Py_None ? 0xC0 : value == Py_False ? 0xC2 : 0xC3, 0, 0);
    } else if (PyFloat_CheckExact(value)) {
        union { double real; uint64_t bits; } number = {PyFloat_AsDouble(value)};
        return header(out, 0xCB, 8, number.bits);
    } else if (PyLong_CheckExact(value)) {
        int overflow;
        long long number = PyLong_AsLongLongAndOverflow(value, &overflow);
        if (number >= 0) return shortest(out, (uint64_t)number, 0, 128, 0xCC, 0);
        if (!overflow && number >= -32) return header(out, (int)number, 0, 0);
    } else if (PyBytes_CheckExact(value) && (size = PyBytes_Size(value)) < MAX_LENGTH) {
        return shortest(out, size, 0, 0, 0xC4, 0) && append(out, PyBytes_AsString(value), size);
    }
    bool ok, descend = depth < MAX_DEPTH && out->size < MAX_LENGTH;
    Py_INCREF(value); /* `encode_other` lets other threads run */
    if (descend && PyList_CheckExact(value)) ok = encode_items(out, value, depth + 1);
    else if (descend && PyTuple_CheckExact(value)) ok = encode_tuple(out, value, depth + 1);
    else if (descend && PyDict_CheckExact(value) && has_string_keys(value)) ok = encode_dict(out, value, depth + 1);
    else {
        char *data;
        PyObject *other = PyObject_CallFunction(out->encode_other, "Oi", value, depth);
        ok = other && PyBytes_AsStringAndSize(other, &data, &size) == 0 && append(out, data, size);
        Py_XDECREF(other);
    }
    Py_DECREF(value);
    return ok;
}

static PyObject *encode_tree(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *value, *result = NULL;
    output out = {0};
    if (PyArg_ParseTuple(args, "OO", &value, &out.encode_other) && encode(&out, value, 0))
        result = PyBytes_FromStringAndSize(out.data, (Py_ssize_t)out.size);
    PyMem_Free(out.data);
    return result;
}

PyMethodDef baft_tree_functions[] = {
    {"encode_tree", encode_tree, METH_VARARGS, "encode_tree(value, encode_other(value, depth)) -> bytes"},
    {NULL, NULL, 0, NULL},
};
