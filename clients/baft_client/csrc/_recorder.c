/* The training thread's hot path: recording events and opening copy windows.
 *
 * See windows/recorder.py and windows/tracker.py for the semantics, and windows/fallback.py for the Python
 * equivalent. The GIL protects all state. Other threads can run only during calls to a gate or device copier written
 * in Python.
 */
#include "_python.h"

#include <pythread.h>
#include <stdlib.h>
#include <structmember.h>

#define DEFAULT_CAPACITY 8192 /* events per step */
#define WINDOW 48 /* EventKind.WINDOW */

static PyTypeObject *windows_type;

/* ------------------------------------------------------------------ Recorder */

typedef struct {
    PyObject_HEAD
    baft_span *events;
    size_t capacity, used;
    unsigned long long lost;
} Recorder;

static void put(Recorder *r, const baft_span *event) {
    if (r->used < r->capacity) r->events[r->used++] = *event;
    else r->lost++;
}

static void Recorder_dealloc(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    free(((Recorder *)self)->events);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

static PyObject *Recorder_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"room", NULL};
    Py_ssize_t capacity = DEFAULT_CAPACITY;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "|n:Recorder", names, &capacity)) return NULL;
    PyObject *self = ((allocfunc)PyType_GetSlot(type, Py_tp_alloc))(type, 0);
    if (!self) return NULL;
    Recorder *r = (Recorder *)self;
    r->capacity = capacity > 0 ? (size_t)capacity : 0;
    r->events = calloc(r->capacity + 1, sizeof *r->events);
    if (r->events) return self;
    Py_DECREF(self);
    return PyErr_NoMemory();
}

static uint64_t unsigned_of(PyObject *object) {
    PyObject *number = PyNumber_Index(object);
    uint64_t value = number ? PyLong_AsUnsignedLongLong(number) : 0;
    Py_XDECREF(number);
    return value;
}

static PyObject *Recorder_add(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 5 && count != 6) return PyErr_Format(PyExc_TypeError, "add() takes 5 or 6 arguments, not %zd", count);
    long kind = PyLong_AsLong(args[0]), stage = PyLong_AsLong(args[1]), micro = PyLong_AsLong(args[2]);
    baft_span event = {.kind = (uint8_t)kind, .stage = (int16_t)stage, .micro = (int32_t)micro};
    event.begin = unsigned_of(args[3]);
    event.end = unsigned_of(args[4]);
    if (count == 6) event.amount = unsigned_of(args[5]);
    if (event.kind == kind && event.stage == stage && event.micro == micro && !PyErr_Occurred()) {
        put((Recorder *)self, &event);
    } else {
        PyErr_Clear();
        ((Recorder *)self)->lost++;
    }
    Py_RETURN_NONE;
}

static PyObject *Recorder_take(PyObject *self, PyObject *none) {
    Recorder *r = (Recorder *)self;
    (void)none;
    PyObject *taken = Py_BuildValue("y#K", (const char *)r->events, (Py_ssize_t)(r->used * sizeof *r->events), r->lost);
    if (taken) r->used = 0, r->lost = 0;
    return taken;
}

/* ------------------------------------------------------------------ WindowState */

typedef struct {
    PyObject_HEAD
    Recorder *recorder;
    PyObject *from_outside, *gate, *device, *budgets, *granted;
    unsigned long long further, outside;
    unsigned long home, owner;
    Py_ssize_t most, passed_over;
    Py_ssize_t depth;
    baft_span open; /* the event of the open window */
} WindowState;

/* Only the gate and the device copier can form reference cycles. */
static int State_traverse(PyObject *self, visitproc visit, void *arg) {
    Py_VISIT(Py_TYPE(self));
    Py_VISIT(((WindowState *)self)->gate);
    Py_VISIT(((WindowState *)self)->device);
    return 0;
}

static int State_clear(PyObject *self) {
    Py_CLEAR(((WindowState *)self)->gate);
    Py_CLEAR(((WindowState *)self)->device);
    return 0;
}

static void State_dealloc(PyObject *self) {
    PyTypeObject *type = Py_TYPE(self);
    WindowState *w = (WindowState *)self;
    PyObject_GC_UnTrack(self);
    State_clear(self);
    Py_XDECREF(w->recorder);
    Py_XDECREF(w->from_outside);
    Py_XDECREF(w->budgets);
    Py_XDECREF(w->granted);
    ((freefunc)PyType_GetSlot(type, Py_tp_free))(self);
    Py_DECREF(type);
}

static PyObject *Recorder_windows(PyObject *self, PyObject *from_outside) {
    PyObject *state = ((allocfunc)PyType_GetSlot(windows_type, Py_tp_alloc))(windows_type, 0);
    if (!state) return NULL;
    WindowState *w = (WindowState *)state;
    Py_INCREF(self);
    w->recorder = (Recorder *)self;
    Py_INCREF(from_outside);
    w->from_outside = from_outside;
    w->home = PyThread_get_thread_ident();
    w->budgets = PyTuple_New(0);
    w->granted = PyList_New(0);
    if (w->budgets && w->granted) return state;
    Py_DECREF(state);
    return NULL;
}

/* Call a method of the gate or device copier, holding a reference in case the member is replaced meanwhile. */
static bool call(PyObject *object, const char *name, const char *format, unsigned long long a, unsigned long long b) {
    Py_INCREF(object);
    PyObject *result = PyObject_CallMethod(object, name, format, a, b);
    Py_DECREF(object);
    Py_XDECREF(result);
    return result != NULL;
}

static bool is_set(PyObject *member) { return member && member != Py_None; }

/* Assign the next window's budget, which is 0 if there is nothing to copy. Return false with an exception set. */
static bool grant(WindowState *w, Py_ssize_t ordinal, uint64_t *budget) {
    *budget = 0;
    if (is_set(w->gate) || is_set(w->device)) {
        Py_ssize_t planned = PySequence_Size(w->budgets);
        *budget = w->further;
        if (ordinal < planned) {
            PyObject *item = PySequence_GetItem(w->budgets, ordinal);
            *budget = item ? unsigned_of(item) : 0;
            Py_XDECREF(item);
        }
    }
    PyObject *number = PyErr_Occurred() ? NULL : PyLong_FromUnsignedLongLong(*budget);
    bool ok = number && PyList_Append(w->granted, number) == 0;
    Py_XDECREF(number);
    return ok;
}

static bool open_window(WindowState *w, unsigned long thread_id, PyObject *kind, uint64_t now) {
    if (thread_id != w->home) {
        PyObject *outside = PyObject_CallFunctionObjArgs(w->from_outside, NULL);
        if (!outside) return false;
        Py_DECREF(outside);
        if (outside != Py_True) {
            w->passed_over++;
            return true;
        }
    }
    Py_ssize_t ordinal = PyList_Size(w->granted);
    uint64_t budget;
    if (ordinal >= w->most) return true;
    long stage = PyLong_AsLong(kind);
    if (!grant(w, ordinal, &budget)) return false;
    w->owner = thread_id;
    w->depth = 1;
    w->open = (baft_span){WINDOW, 0, (int16_t)stage, (int32_t)ordinal, now, 0, budget};
    if (is_set(w->gate)) {
        baft_engine *engine = baft_engine_of(w->gate);
        if (engine) baft_engine_window(engine, budget);
        else if (!call(w->gate, "open_window", "K", budget, 0)) return false;
    }
    return !is_set(w->device) || call(w->device, "anchor", "KK", (unsigned long long)ordinal, budget);
}

/* Close the open window and return the time, or 0 with an exception set. */
static uint64_t close_window(WindowState *w) {
    if (is_set(w->gate)) {
        baft_engine *engine = baft_engine_of(w->gate);
        if (engine) baft_engine_close(engine, w->outside);
        else if (!call(w->gate, "close_window", "K", w->outside, 0)) return 0;
    }
    uint64_t now = w->open.end = now_ns();
    if (is_set(w->device) && !call(w->device, "passed", "K", (unsigned long long)w->open.micro, 0)) return 0;
    w->owner = 0;
    put(w->recorder, &w->open);
    return now;
}

/* End the calling thread's wait and return the time, or 0 with an exception set. */
static uint64_t leave_window(WindowState *w) {
    if (w->owner != PyThread_get_thread_ident()) return now_ns();
    if (w->depth == 1) return close_window(w);
    w->depth--;
    return now_ns();
}

static PyObject *State_enter(PyObject *self, PyObject *kind) {
    WindowState *w = (WindowState *)self;
    uint64_t now = now_ns();
    unsigned long thread_id = PyThread_get_thread_ident();
    if (w->owner) w->depth += w->owner == thread_id;
    else if (!open_window(w, thread_id, kind, now)) return NULL;
    return PyLong_FromUnsignedLongLong(now);
}

static PyObject *State_leave(PyObject *self, PyObject *none) {
    (void)none;
    uint64_t now = leave_window((WindowState *)self);
    return now ? PyLong_FromUnsignedLongLong(now) : NULL;
}

static PyObject *State_waited(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 2) return PyErr_Format(PyExc_TypeError, "waited() takes 2 arguments, not %zd", count);
    uint64_t end = leave_window((WindowState *)self);
    if (!end) return NULL;
    baft_span wait = {(uint8_t)PyLong_AsLong(args[0]), 0, -1, -1, unsigned_of(args[1]), end, 0};
    if (PyErr_Occurred()) return NULL;
    put(((WindowState *)self)->recorder, &wait);
    Py_RETURN_NONE;
}

static PyObject *State_close(PyObject *self, PyObject *none) {
    (void)none;
    uint64_t now = close_window((WindowState *)self);
    return now ? PyLong_FromUnsignedLongLong(now) : NULL;
}

/* ------------------------------------------------------------------ types */

static PyMethodDef windows_methods[] = {
    {"enter", State_enter, METH_O, "enter(kind) -> ns"},
    {"leave", State_leave, METH_NOARGS, "leave() -> ns"},
    {"waited", (PyCFunction)(void (*)(void))State_waited, METH_FASTCALL, "waited(kind, began)"},
    {"close", State_close, METH_NOARGS, "close() -> ns: close the open window, whichever thread owns it"},
    {NULL, NULL, 0, NULL},
};
static PyMemberDef windows_members[] = {
    {"gate", T_OBJECT, offsetof(WindowState, gate), 0, NULL},
    {"device", T_OBJECT, offsetof(WindowState, device), 0, NULL},
    {"budgets", T_OBJECT, offsetof(WindowState, budgets), 0, NULL},
    {"granted", T_OBJECT, offsetof(WindowState, granted), 0, NULL},
    {"further", T_ULONGLONG, offsetof(WindowState, further), 0, NULL},
    {"outside", T_ULONGLONG, offsetof(WindowState, outside), 0, NULL},
    {"home", T_ULONG, offsetof(WindowState, home), 0, NULL},
    {"owner", T_ULONG, offsetof(WindowState, owner), 0, NULL},
    {"most", T_PYSSIZET, offsetof(WindowState, most), 0, NULL},
    {"passed_over", T_PYSSIZET, offsetof(WindowState, passed_over), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};
static PyType_Slot windows_slots[] = {
    {Py_tp_dealloc, (void *)State_dealloc},
    {Py_tp_traverse, (void *)State_traverse},
    {Py_tp_clear, (void *)State_clear},
    {Py_tp_methods, windows_methods},
    {Py_tp_members, windows_members},
    {Py_tp_doc, (void *)"The open window and the budgets of this step's windows"},
    {0, NULL},
};
static PyType_Spec windows_spec = {"baft_client._engine.WindowState", sizeof(WindowState), 0,
                                   Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC, windows_slots};

static PyMethodDef recorder_methods[] = {
    {"add", (PyCFunction)(void (*)(void))Recorder_add, METH_FASTCALL, "add(kind, stage, micro, begin, end, amount=0)"},
    {"take", Recorder_take, METH_NOARGS, "take() -> (records, lost)"},
    {"windows", Recorder_windows, METH_O, "windows(from_outside) -> WindowState that records here"},
    {NULL, NULL, 0, NULL},
};
static PyMemberDef recorder_members[] = {
    {"lost", T_ULONGLONG, offsetof(Recorder, lost), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};
static PyType_Slot recorder_slots[] = {
    {Py_tp_new, (void *)Recorder_new},
    {Py_tp_dealloc, (void *)Recorder_dealloc},
    {Py_tp_methods, recorder_methods},
    {Py_tp_members, recorder_members},
    {Py_tp_doc, (void *)"Recorder(room=8192): the events of one step"},
    {0, NULL},
};
static PyType_Spec recorder_spec = {"baft_client._engine.Recorder", sizeof(Recorder), 0, Py_TPFLAGS_DEFAULT, recorder_slots};

PyObject *baft_recorder_type(void) {
    windows_type = (PyTypeObject *)PyType_FromSpec(&windows_spec);
    return windows_type ? PyType_FromSpec(&recorder_spec) : NULL;
}
