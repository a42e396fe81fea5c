/* Python bindings for the copy engine (limited API 3.10, for one abi3 wheel). See engine/base.py for the contract.
 *
 * Addresses are passed as integers: the limited API has no buffer protocol before 3.11, and most sources are foreign
 * memory anyway. Short calls keep the GIL, because reacquiring it can take 5 ms while another thread is computing.
 */
#include "_python.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#define INTERFACE 3           /* must match engine/native.py; increment both when the bindings change */
#define SHORT_CANARY 4096     /* with fewer tensors, the canary keeps the GIL */
#define SHORT_BYTES (1 << 20) /* synchronous copies and digests up to this size keep the GIL */

static PyTypeObject *table_type, *engine_type;

/* ------------------------------------------------------------------ Table */

typedef struct {
    PyObject_HEAD
    baft_table table;
} TableObject;

static void Table_dealloc(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    TableObject *t = (TableObject *)self;
    free(t->table.segments);
    free(t->table.chunks);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

static PyObject *Table_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    const char *data;
    Py_ssize_t length;
    (void)kwargs;
    if (!PyArg_ParseTuple(args, "y#:Table", &data, &length)) return NULL;
    if ((size_t)length % sizeof(baft_segment)) {
        PyErr_SetString(PyExc_ValueError, "segments are 32 bytes each: source, offset, nbytes, itemsize");
        return NULL;
    }
    PyObject *self = ((allocfunc)PyType_GetSlot(type, Py_tp_alloc))(type, 0);
    if (!self) return NULL;
    baft_table *t = &((TableObject *)self)->table;
    t->count = (size_t)length / sizeof(baft_segment);
    t->segments = malloc((size_t)length + 1);
    if (t->segments) memcpy(t->segments, data, (size_t)length);
    if (!t->segments || !baft_table_chunks(t)) {
        PyErr_SetString(t->segments ? PyExc_ValueError : PyExc_MemoryError, "segment sizes overflow, or out of memory");
        Py_DECREF(self);
        return NULL;
    }
    return self;
}

static PyObject *Table_update(PyObject *self, PyObject *args) {
    unsigned long long address;
    Py_ssize_t count;
    baft_table *t = &((TableObject *)self)->table;
    if (!PyArg_ParseTuple(args, "Kn:update", &address, &count)) return NULL;
    if ((size_t)count != t->count) return PyErr_Format(PyExc_ValueError, "%zd addresses for %zu segments", count, t->count);
    if (atomic_load(&t->users)) {
        PyErr_SetString(PyExc_RuntimeError, "a copy is in progress");
        return NULL;
    }
    const uint64_t *sources = (const uint64_t *)(uintptr_t)address;
    for (size_t i = 0; i < t->count; i++) t->segments[i].source = sources[i];
    Py_RETURN_NONE;
}

static PyObject *Table_count(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromSize_t(((TableObject *)self)->table.count);
}

static PyObject *Table_chunks(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromSize_t(((TableObject *)self)->table.nchunks);
}

static PyObject *Table_total(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromUnsignedLongLong(((TableObject *)self)->table.total);
}

static PyObject *Table_extent(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromUnsignedLongLong(((TableObject *)self)->table.extent);
}

static PyMethodDef table_methods[] = {
    {"update", Table_update, METH_VARARGS, "update(address of uint64[count], count): new source addresses"},
    {NULL, NULL, 0, NULL},
};
static PyGetSetDef table_values[] = {
    {"count", Table_count, NULL, "number of segments", NULL},
    {"chunks", Table_chunks, NULL, "number of digests", NULL},
    {"total", Table_total, NULL, "bytes of all segments", NULL},
    {"extent", Table_extent, NULL, "highest offset + nbytes", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};
static PyType_Slot table_slots[] = {
    {Py_tp_new, (void *)Table_new},
    {Py_tp_dealloc, (void *)Table_dealloc},
    {Py_tp_methods, table_methods},
    {Py_tp_getset, table_values},
    {Py_tp_doc, (void *)"Table(bytes): segments of 4 uint64 each: source, offset, nbytes, itemsize"},
    {0, NULL},
};
static PyType_Spec table_spec = {"baft_client._engine.Table", sizeof(TableObject), 0, Py_TPFLAGS_DEFAULT, table_slots};

static baft_table *as_table(PyObject *object) { return &((TableObject *)object)->table; }

/* ------------------------------------------------------------------ Engine */

typedef struct {
    PyObject_HEAD
    baft_engine *engine;
    PyObject *table; /* keeps the table of the latest copy alive */
} EngineObject;

#define ENGINE(self) (((EngineObject *)(self))->engine)

baft_engine *baft_engine_of(PyObject *object) { return Py_TYPE(object) == engine_type ? ENGINE(object) : NULL; }

static void Engine_dealloc(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    if (ENGINE(self)) baft_engine_free(ENGINE(self));
    Py_XDECREF(((EngineObject *)self)->table);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

static PyObject *Engine_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    int fd, nice, hold;
    unsigned long long throttle;
    (void)kwargs;
    if (!PyArg_ParseTuple(args, "iiKp:Engine", &fd, &nice, &throttle, &hold)) return NULL;
    PyObject *self = ((allocfunc)PyType_GetSlot(type, Py_tp_alloc))(type, 0);
    if (!self) return NULL;
    ENGINE(self) = baft_engine_new(fd, nice, throttle, hold);
    if (!ENGINE(self)) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_DECREF(self);
        return NULL;
    }
    return self;
}

static PyObject *Engine_start(PyObject *self, PyObject *args) {
    unsigned long long destination, capacity;
    PyObject *table;
    const char *expected, *canary;
    Py_ssize_t length, canary_length;
    int populate, salvageable;
    if (!PyArg_ParseTuple(args, "KKO!y#y#pp:start", &destination, &capacity, table_type, &table, &expected, &length, &canary,
                          &canary_length, &populate, &salvageable))
        return NULL;
    if (canary_length && (size_t)canary_length != as_table(table)->count * sizeof(uint64_t)) {
        return PyErr_Format(PyExc_ValueError, "%zd bytes of canary for %zu segments", canary_length, as_table(table)->count);
    }
    if (length && (size_t)length != as_table(table)->nchunks * BAFT_DIGEST) {
        return PyErr_Format(PyExc_ValueError, "%zd bytes of expected digests for %zu chunks", length, as_table(table)->nchunks);
    }
    if (as_table(table)->extent > capacity) {
        return PyErr_Format(PyExc_ValueError, "the segments end at byte %llu, but the destination has only %llu bytes",
                            (unsigned long long)as_table(table)->extent, capacity);
    }
    baft_options options = {length ? (const uint8_t *)expected : NULL, canary_length ? (const uint8_t *)canary : NULL,
                            populate, salvageable};
    if (!baft_engine_start(ENGINE(self), as_table(table), (uint8_t *)(uintptr_t)destination, options)) {
        PyErr_SetString(PyExc_RuntimeError, "a copy is unfinished, the engine is stopped, or there is no memory");
        return NULL;
    }
    PyObject *before = ((EngineObject *)self)->table;
    Py_INCREF(table);
    ((EngineObject *)self)->table = table;
    Py_XDECREF(before);
    Py_RETURN_NONE;
}

static PyObject *Engine_open(PyObject *self, PyObject *args) {
    (void)args;
    baft_engine_open(ENGINE(self));
    Py_RETURN_NONE;
}

/* Windows open and close at every wait, so these methods use METH_FASTCALL to avoid building a tuple. */
static bool one_number(PyObject *const *args, Py_ssize_t count, unsigned long long *value) {
    if (count != 1) {
        PyErr_SetString(PyExc_TypeError, "expected one integer argument");
        return false;
    }
    *value = PyLong_AsUnsignedLongLong(args[0]);
    return *value != (unsigned long long)-1 || !PyErr_Occurred();
}

static PyObject *Engine_open_window(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    unsigned long long budget;
    if (!one_number(args, count, &budget)) return NULL;
    baft_engine_window(ENGINE(self), budget);
    Py_RETURN_NONE;
}

static PyObject *Engine_close_window(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    unsigned long long outside;
    if (!one_number(args, count, &outside)) return NULL;
    baft_engine_close(ENGINE(self), outside);
    Py_RETURN_NONE;
}

/* timed(address of uint64[3 * count], count) */
static PyObject *Engine_timed(PyObject *self, PyObject *args) {
    unsigned long long address;
    Py_ssize_t count;
    if (!PyArg_ParseTuple(args, "Kn:timed", &address, &count)) return NULL;
    if (!baft_engine_timed(ENGINE(self), (const uint64_t *)(uintptr_t)address, (size_t)count)) return PyErr_NoMemory();
    Py_RETURN_NONE;
}

static PyObject *Engine_spans(PyObject *self, PyObject *args) {
    (void)args;
    baft_span *spans = malloc(BAFT_SPANS_CAPACITY * sizeof *spans);
    if (!spans) return PyErr_NoMemory();
    size_t n = baft_engine_spans(ENGINE(self), spans);
    PyObject *result = PyBytes_FromStringAndSize((const char *)spans, (Py_ssize_t)(n * sizeof *spans));
    free(spans);
    return result;
}

static PyObject *Engine_copied(PyObject *self, PyObject *args) {
    uint64_t bytes[BAFT_KINDS];
    (void)args;
    baft_engine_copied(ENGINE(self), bytes);
    return Py_BuildValue("KKK", (unsigned long long)bytes[BAFT_INSIDE], (unsigned long long)bytes[BAFT_OUTSIDE],
                         (unsigned long long)bytes[BAFT_FENCE]);
}

static PyObject *Engine_lost(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromUnsignedLongLong(baft_engine_spans_lost(ENGINE(self)));
}

static PyObject *Engine_pace(PyObject *self, PyObject *args) {
    unsigned long long rate;
    if (!PyArg_ParseTuple(args, "K:pace", &rate)) return NULL;
    baft_engine_pace(ENGINE(self), rate);
    Py_RETURN_NONE;
}

static PyObject *Engine_flush(PyObject *self, PyObject *args) {
    double seconds;
    int help;
    if (!PyArg_ParseTuple(args, "dp:flush", &seconds, &help)) return NULL;
    baft_engine *engine = ENGINE(self);
    if (baft_engine_state(engine) == BAFT_ABSENT) Py_RETURN_FALSE;
    if (!baft_engine_pending(engine)) { /* the common case: return without releasing the GIL */
        baft_engine_reset_gate(engine);
        Py_RETURN_TRUE;
    }
    bool done;
    Py_BEGIN_ALLOW_THREADS
    done = baft_engine_flush(engine, seconds, help);
    Py_END_ALLOW_THREADS
    return PyBool_FromLong(done);
}

static PyObject *Engine_cancel(PyObject *self, PyObject *args) {
    (void)args;
    if (!baft_engine_pending(ENGINE(self)) && !baft_engine_busy(ENGINE(self))) { /* nothing to wait for: keep the GIL */
        baft_engine_cancel(ENGINE(self));
        Py_RETURN_NONE;
    }
    Py_BEGIN_ALLOW_THREADS
    baft_engine_cancel(ENGINE(self));
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

static PyObject *Engine_stop(PyObject *self, PyObject *args) {
    (void)args;
    Py_BEGIN_ALLOW_THREADS
    baft_engine_stop(ENGINE(self));
    Py_END_ALLOW_THREADS
    Py_RETURN_NONE;
}

static PyObject *Engine_digests(PyObject *self, PyObject *args) {
    const uint8_t *digests;
    size_t nchunks;
    (void)args;
    if (!baft_engine_digests(ENGINE(self), &digests, &nchunks)) {
        PyErr_SetString(PyExc_RuntimeError, "the copy is not done");
        return NULL;
    }
    if (!baft_cpu->digests) nchunks = 0;
    return PyBytes_FromStringAndSize((const char *)digests, (Py_ssize_t)(nchunks * BAFT_DIGEST));
}

static PyObject *Engine_retained(PyObject *self, PyObject *args) {
    const uint8_t *digests;
    size_t nchunks;
    (void)args;
    if (!baft_engine_retained(ENGINE(self), &digests, &nchunks)) {
        PyErr_SetString(PyExc_RuntimeError, "a copy is in progress");
        return NULL;
    }
    return PyBytes_FromStringAndSize((const char *)digests, (Py_ssize_t)(nchunks * BAFT_DIGEST));
}

static PyObject *Engine_unchanged(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromUnsignedLongLong(baft_engine_unchanged(ENGINE(self)));
}

static PyObject *Engine_mutated(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromLongLong(baft_engine_mutated(ENGINE(self)));
}

static PyObject *Engine_state(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromLong(baft_engine_state(ENGINE(self)));
}

static PyObject *Engine_progress(PyObject *self, void *closure) {
    (void)closure;
    return PyLong_FromUnsignedLongLong(baft_engine_progress(ENGINE(self)));
}

static PyObject *Engine_busy(PyObject *self, void *closure) {
    (void)closure;
    return PyBool_FromLong(baft_engine_busy(ENGINE(self)));
}

static PyMethodDef engine_methods[] = {
    {"start", Engine_start, METH_VARARGS, "start(destination, capacity, table, expected, canary, populate, salvageable)"},
    {"open", Engine_open, METH_NOARGS, "open the gate indefinitely"},
    {"open_window", (PyCFunction)(void (*)(void))Engine_open_window, METH_FASTCALL, "open_window(budget)"},
    {"close_window", (PyCFunction)(void (*)(void))Engine_close_window, METH_FASTCALL,
     "close_window(bytes per second until the next window, or 0)"},
    {"timed", Engine_timed, METH_VARARGS, "timed(address of (begin, end, bytes) as uint64, count)"},
    {"spans", Engine_spans, METH_NOARGS, "records of copying since the last call"},
    {"copied", Engine_copied, METH_NOARGS, "bytes (inside, outside, in flush) of the latest copy"},
    {"pace", Engine_pace, METH_VARARGS, "pace(bytes per second, or 0 for full speed)"},
    {"flush", Engine_flush, METH_VARARGS, "flush(seconds, help) -> everything is copied"},
    {"cancel", Engine_cancel, METH_NOARGS, "abort the copy"},
    {"stop", Engine_stop, METH_NOARGS, "cancel the copy and join the thread"},
    {"digests", Engine_digests, METH_NOARGS, "16 bytes for each chunk"},
    {"retained", Engine_retained, METH_NOARGS, "expected digests of the chunks that were not written"},
    {NULL, NULL, 0, NULL},
};
static PyGetSetDef engine_values[] = {
    {"state", Engine_state, NULL, "current EngineState value", NULL},
    {"progress", Engine_progress, NULL, "bytes in the slot", NULL},
    {"unchanged", Engine_unchanged, NULL, "bytes that matched their expected digests", NULL},
    {"mutated", Engine_mutated, NULL, "a segment that changed during the latest copy, or -1", NULL},
    {"busy", Engine_busy, NULL, "whether a thread is copying a block", NULL},
    {"spans_lost", Engine_lost, NULL, "number of dropped spans", NULL},
    {NULL, NULL, NULL, NULL, NULL},
};
static PyType_Slot engine_slots[] = {
    {Py_tp_new, (void *)Engine_new},
    {Py_tp_dealloc, (void *)Engine_dealloc},
    {Py_tp_methods, engine_methods},
    {Py_tp_getset, engine_values},
    {Py_tp_doc, (void *)"Engine(fd of the control page or -1, nice, throttle, hold)"},
    {0, NULL},
};
static PyType_Spec engine_spec = {"baft_client._engine.Engine", sizeof(EngineObject), 0, Py_TPFLAGS_DEFAULT, engine_slots};

/* ------------------------------------------------------------------ functions */

static PyObject *canary(PyObject *module, PyObject *args) {
    PyObject *object;
    (void)module;
    if (!PyArg_ParseTuple(args, "O!:canary", table_type, &object)) return NULL;
    baft_table *t = as_table(object);
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(t->count * sizeof(uint64_t)));
    if (!result) return NULL;
    uint64_t *records = (uint64_t *)(void *)PyBytes_AsString(result);
    if (t->count < SHORT_CANARY) {
        baft_table_canary(t, records);
    } else {
        Py_BEGIN_ALLOW_THREADS
        baft_table_canary(t, records);
        Py_END_ALLOW_THREADS
    }
    return result;
}

static PyObject *compare(PyObject *module, PyObject *args) {
    PyObject *object;
    unsigned long long destination;
    uint64_t at = 0;
    size_t index;
    (void)module;
    if (!PyArg_ParseTuple(args, "O!K:compare", table_type, &object, &destination)) return NULL;
    Py_BEGIN_ALLOW_THREADS
    index = baft_table_compare(as_table(object), (const uint8_t *)(uintptr_t)destination, &at);
    Py_END_ALLOW_THREADS
    if (index == as_table(object)->count) Py_RETURN_NONE;
    return Py_BuildValue("nK", (Py_ssize_t)index, (unsigned long long)at);
}

/* bulk(source, destination | 0, nbytes) -> digests, which are empty in a build without xxhash */
static PyObject *bulk(PyObject *module, PyObject *args) {
    unsigned long long source, destination, nbytes;
    (void)module;
    if (!PyArg_ParseTuple(args, "KKK:bulk", &source, &destination, &nbytes)) return NULL;
    size_t n = (size_t)nbytes, chunks = baft_cpu->digests ? n / BAFT_CHUNK + (n % BAFT_CHUNK != 0) : 0;
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(chunks * BAFT_DIGEST));
    if (!result) return NULL;
    uint8_t *digests = baft_cpu->digests ? (uint8_t *)PyBytes_AsString(result) : NULL;
    const uint8_t *from = (const uint8_t *)(uintptr_t)source;
    uint8_t *to = (uint8_t *)(uintptr_t)destination;
    if (!n || (!to && !digests)) return result;
    if (n <= SHORT_BYTES) {
        baft_bulk(from, to, n, digests);
    } else {
        Py_BEGIN_ALLOW_THREADS
        baft_bulk(from, to, n, digests);
        Py_END_ALLOW_THREADS
    }
    return result;
}

static PyObject *common_digests(PyObject *module, PyObject *args) {
    const char *a, *b;
    Py_ssize_t length, other;
    (void)module;
    if (!PyArg_ParseTuple(args, "y#y#:common_digests", &a, &length, &b, &other)) return NULL;
    if (length != other || length % BAFT_DIGEST) length = 0;
    PyObject *result = PyBytes_FromStringAndSize(NULL, length);
    if (!result) return NULL;
    char *to = PyBytes_AsString(result);
    for (Py_ssize_t at = 0; at < length; at += BAFT_DIGEST) {
        if (memcmp(a + at, b + at, BAFT_DIGEST) == 0) memcpy(to + at, a + at, BAFT_DIGEST);
        else memset(to + at, 0, BAFT_DIGEST);
    }
    return result;
}

static PyObject *put_digests(PyObject *module, PyObject *args) {
    PyObject *table;
    const char *indices, *digests;
    Py_ssize_t length, other;
    (void)module;
    if (!PyArg_ParseTuple(args, "Yy#y#:put_digests", &table, &indices, &length, &digests, &other)) return NULL;
    if (length / 8 * BAFT_DIGEST != other) return PyErr_Format(PyExc_ValueError, "expected one index per digest");
    char *to = PyByteArray_AsString(table);
    uint64_t index, size = (uint64_t)PyByteArray_Size(table) / BAFT_DIGEST;
    for (Py_ssize_t i = 0; i < length / 8; i++) {
        memcpy(&index, indices + 8 * i, 8);
        if (index >= size) return PyErr_Format(PyExc_IndexError, "a digest's index is outside the table");
        memcpy(to + index * BAFT_DIGEST, digests + i * BAFT_DIGEST, BAFT_DIGEST);
    }
    Py_RETURN_NONE;
}

/* Call a function of a device's runtime for each row of a table, until one fails. See Library.call_each. On the
 * supported ABIs, integers and pointers are passed alike, and a function ignores surplus arguments. */
static PyObject *call_each(PyObject *module, PyObject *args) {
    unsigned long long function, table;
    Py_ssize_t length, width;
    long long a[8] = {0};
    PyObject *arguments;
    int code = 0;
    (void)module;
    if (!PyArg_ParseTuple(args, "KKnnO!:call_each", &function, &table, &length, &width, &PyTuple_Type, &arguments) ||
        !PyArg_ParseTuple(arguments, "|LLLLLLLL:call_each", a, a + 1, a + 2, a + 3, a + 4, a + 5, a + 6, a + 7))
        return NULL;
    for (int i = 0; i < 8; i++) {
        if (width < 1 || length % width || ~a[i] >= width) return PyErr_Format(PyExc_ValueError, "the table lacks a column");
    }
    typedef uint64_t u;
    int (*call)(u, u, u, u, u, u, u, u) = (int (*)(u, u, u, u, u, u, u, u))(uintptr_t)function;
    Py_BEGIN_ALLOW_THREADS /* a call blocks while the device's launch queue is full */
    for (const u *row = (const u *)(uintptr_t)table; length > 0 && !code; row += width, length -= width) {
        u v[8];
        for (int i = 0; i < 8; i++) v[i] = a[i] < 0 ? row[~a[i]] : (u)a[i];
        code = call(v[0], v[1], v[2], v[3], v[4], v[5], v[6], v[7]);
    }
    Py_END_ALLOW_THREADS
    return PyLong_FromLong(code);
}

static PyObject *isas(PyObject *module, PyObject *args) {
    const baft_isa *list[8];
    size_t n = baft_isa_list(list, 8);
    (void)module, (void)args;
    PyObject *names = PyTuple_New((Py_ssize_t)n);
    for (size_t i = 0; names && i < n; i++) {
        PyObject *name = PyUnicode_FromString(list[i]->name);
        if (!name || PyTuple_SetItem(names, (Py_ssize_t)i, name) < 0) Py_CLEAR(names);
    }
    return names;
}

static PyObject *use_isa(PyObject *module, PyObject *args) {
    const char *name;
    const baft_isa *list[8];
    size_t n = baft_isa_list(list, 8);
    (void)module;
    if (!PyArg_ParseTuple(args, "s:use_isa", &name)) return NULL;
    for (size_t i = 0; i < n; i++) {
        if (strcmp(list[i]->name, name) != 0) continue;
        baft_cpu = list[i];
        Py_RETURN_NONE;
    }
    return PyErr_Format(PyExc_ValueError, "this CPU or build has no %s", name);
}

static PyMethodDef functions[] = {
    {"canary", canary, METH_VARARGS, "canary(table) -> 8 bytes for each segment"},
    {"compare", compare, METH_VARARGS, "compare(table, destination) -> (segment, byte) | None"},
    {"bulk", bulk, METH_VARARGS, "bulk(source, destination | 0, nbytes) -> digests"},
    {"put_digests", put_digests, METH_VARARGS, "put_digests(table, indices, digests) -> None"},
    {"common_digests", common_digests, METH_VARARGS, "common_digests(a, b) -> the equal digests, and zeros"},
    {"call_each", call_each, METH_VARARGS, "call_each(function, table, length, width, arguments) -> error code"},
    {"isas", isas, METH_NOARGS, "instruction sets this CPU can run, best first"},
    {"use_isa", use_isa, METH_VARARGS, "use_isa(name): for tests and benchmarks, while no copy runs"},
    {NULL, NULL, 0, NULL},
};
static struct PyModuleDef definition = {PyModuleDef_HEAD_INIT, "baft_client._engine", "Native copy engine.", -1,
                                        functions, NULL, NULL, NULL, NULL};

static bool put(PyObject *module, const char *name, PyObject *value) {
    int result = value ? PyModule_AddObjectRef(module, name, value) : -1;
    Py_XDECREF(value);
    return result == 0;
}

PyMODINIT_FUNC PyInit__engine(void) {
    baft_choose_isa();
    PyObject *module = PyModule_Create(&definition);
    if (!module) return NULL;
    PyObject *table = PyType_FromSpec(&table_spec);
    if (table) {
        Py_INCREF(table);
        table_type = (PyTypeObject *)table;
    }
#define BAFT_ENTRY(name, offset, size) ",s:(ii)"
#define BAFT_VALUE(name, offset, size) , #name, offset, size
    PyObject *fields = Py_BuildValue("{" BAFT_FIELDS(BAFT_ENTRY) "}" BAFT_FIELDS(BAFT_VALUE));
    PyObject *states = Py_BuildValue("{s:i,s:i,s:i,s:i,s:i,s:i,s:i}", "IDLE", BAFT_IDLE, "WAITING", BAFT_WAITING, "COPYING",
                                     BAFT_COPYING, "DONE", BAFT_DONE, "PAUSED", BAFT_PAUSED, "HELD", BAFT_HELD, "ABSENT",
                                     BAFT_ABSENT);
    PyObject *gates = Py_BuildValue("{s:i,s:i,s:i,s:i,s:i}", "CLOSED", BAFT_CLOSED, "OPEN", BAFT_OPEN, "FLUSH", BAFT_FLUSH,
                                    "WINDOW", BAFT_WINDOW, "OUTSIDE", BAFT_GATE_OUTSIDE);
    PyObject *engine = PyType_FromSpec(&engine_spec);
    Py_XINCREF(engine); /* for engine_type */
    engine_type = (PyTypeObject *)engine;
    bool ok = put(module, "Table", table) && put(module, "Engine", engine) && put(module, "Recorder", baft_recorder_type()) &&
              put(module, "FIELDS", fields) && put(module, "STATES", states) && put(module, "GATES", gates) &&
              put(module, "MAGIC", PyLong_FromUnsignedLongLong(BAFT_PAGE_MAGIC)) &&
              put(module, "VERSION", PyLong_FromLong(BAFT_PAGE_VERSION)) &&
              put(module, "INTERFACE", PyLong_FromLong(INTERFACE)) &&
              put(module, "PAGE_BYTES", PyLong_FromLong(BAFT_PAGE_BYTES)) &&
              put(module, "SPANS", PyLong_FromLong(BAFT_SPANS)) && put(module, "SPAN_KIND", PyLong_FromLong(BAFT_SPAN_KIND)) &&
              put(module, "CHUNK", PyLong_FromSize_t(BAFT_CHUNK)) && put(module, "BLOCK", PyLong_FromSize_t(BAFT_BLOCK)) &&
              put(module, "digests", PyBool_FromLong(baft_cpu->digests)) &&
              put(module, "isa", PyUnicode_FromString(baft_cpu->name));
    ok = ok && PyModule_AddFunctions(module, baft_watch_functions) == 0;
    if (!ok || PyModule_AddFunctions(module, baft_tree_functions) < 0) Py_CLEAR(module);
    return module;
}
