"""Integrations with training frameworks built on MindSpore, one module or package per framework.

Each imports its framework, so import only the one that you use.
"""
