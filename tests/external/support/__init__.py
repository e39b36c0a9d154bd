"""The code that the external tests and the benchmarks share. A script adds tests/external to `sys.path`."""
