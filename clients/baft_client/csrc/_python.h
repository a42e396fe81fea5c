/* What the files that speak to Python know of each other: _engine.c and _recorder.c. */
#ifndef BAFT_PYTHON_H
#define BAFT_PYTHON_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "_engine.h"

/* The engine of an `_engine.Engine`; NULL: the object is none. */
baft_engine *baft_engine_of(PyObject *object);
/* The type `_engine.Recorder`; NULL with an exception set. */
PyObject *baft_recorder_type(void);

#endif
