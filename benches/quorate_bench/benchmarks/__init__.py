"""One module for each benchmark. `command.Benchmark` says what such a module defines."""
