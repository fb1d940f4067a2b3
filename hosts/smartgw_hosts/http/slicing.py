"""Slices a body without copying it when the slice is the whole body."""


def slice_of(data: bytes, start: int, end: int) -> bytes:
    """Return `data[start:end]`. Unlike the interpreter, mypyc copies a slice of everything."""
    return data if start == 0 and end >= len(data) else data[start:end]
