"""The comparison as a Markdown table: a column for each contender, and the ratios of the first one to the others."""

import math
from collections.abc import Iterator
from statistics import median

# The label of a row, and one sample. Infinity means that the event did not come while the run watched.
Samples = Iterator[tuple[str, float]]


def number(value: float) -> str:
    if math.isinf(value):
        return "not reached"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def cell(samples: list[float]) -> str:
    if len(samples) < 2:
        return number(samples[0]) if samples else "not measured"
    return f"{number(median(samples))} ({number(min(samples))} to {number(max(samples))}, n={len(samples)})"


def ratio(ours: list[float], theirs: list[float]) -> str:
    is_defined = ours and theirs and median(ours) < math.inf and 0 < median(theirs) < math.inf
    return number(median(ours) / median(theirs)) if is_defined else ""


def line(*cells: str) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def head(*cells: str) -> None:
    print()
    line(*cells)
    print("|---" * len(cells) + "|", flush=True)


class Comparison:
    def __init__(self, names: list[str]) -> None:
        self.names = names
        self.rows: dict[str, dict[str, list[float]]] = {}

    def add(self, name: str, samples: Samples) -> None:
        for label, value in samples:
            self.rows.setdefault(label, {name: [] for name in self.names})[name].append(value)

    def show(self) -> None:
        first, *others = self.names
        head("median (range, runs)", *self.names, *(f"{first} / {other}" for other in others))
        for label, row in self.rows.items():
            line(label, *map(cell, row.values()), *(ratio(row[first], row[other]) for other in others))
