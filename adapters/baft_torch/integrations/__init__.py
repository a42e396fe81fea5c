"""Integrations with training frameworks built on PyTorch, one module or package per framework.

Each imports its framework, so import only the one that you use.
"""
