"""Starts, disturbs and measures servers.

Invariant: only `launcher` starts nodes, and only `meter` reads /proc.
"""
