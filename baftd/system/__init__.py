"""Thin wrappers around Linux: access control lists, mounts, /proc, process trees and system calls."""
