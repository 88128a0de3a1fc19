"""Chooses the labs that fit into the time that a run has left, and remembers the others.

Only estimates decide. A lab that has started is never ended for the budget.
"""

import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from enum import IntEnum
from pathlib import Path

# The labs that have waited longest get this share of the time first. Otherwise a series of changes could starve them.
OVERDUE_SHARE = 0.25


class Turn(IntEnum):
    """Why a lab is due. Labs run in this order."""

    REQUIRED = 0
    OVERDUE = 1
    SHORT_OF_THE_CHANGED_CODE = 2
    LONG_OF_THE_CHANGED_CODE = 3
    AFFECTED_OR_WAITING = 4


@dataclass
class Memory:
    """What one run leaves for the next, by the name of the test."""

    # When a lab became due. It stays here until it passes.
    waiting: dict[str, float] = field(default_factory=dict)
    # A lab that has failed runs again whatever the budget. Otherwise the next run could pass without it.
    failed: list[str] = field(default_factory=list)
    # The duration of the last pass.
    seconds: dict[str, float] = field(default_factory=dict)

    @classmethod
    def load(cls, file: Path) -> "Memory":
        return cls(**json.loads(file.read_text())) if file.exists() else cls()

    def save(self, file: Path) -> None:
        file.with_suffix(".new").write_text(json.dumps(asdict(self), indent=1))
        file.with_suffix(".new").replace(file)


def fitting(labs: list[str], seconds: dict[str, float], left: float) -> list[str]:
    """Takes the labs in their order, and passes over each one that no longer fits."""
    chosen = []
    for lab in labs:
        if seconds[lab] <= left:
            chosen.append(lab)
            left -= seconds[lab]
    return chosen


def spend(
    due: dict[str, Turn],
    guesses: dict[str, float],
    memory: Memory,
    now: float,
    left: Callable[[], float],
    run: Callable[[Turn, list[str], float], dict[str, float]],
    save: Callable[[], None],
) -> None:
    """Runs the labs that are due or waiting, a batch at a time, and notes the results in `memory`.

    `guesses` has the seconds of each lab that exists. `run` gets a batch with its estimate, and returns the seconds of
    each lab that has passed.
    """
    seconds = {lab: memory.seconds.get(lab, guess) for lab, guess in guesses.items()}
    memory.seconds = {lab: took for lab, took in memory.seconds.items() if lab in guesses}
    memory.failed = [lab for lab in memory.failed if lab in guesses]
    earlier = {lab: since for lab, since in memory.waiting.items() if lab in guesses}
    memory.waiting = dict.fromkeys(due, now) | earlier
    # A run that is interrupted must forget nothing.
    save()

    turns = dict.fromkeys(earlier, Turn.AFFECTED_OR_WAITING) | due | dict.fromkeys(memory.failed, Turn.REQUIRED)
    queue = sorted(turns, key=lambda lab: (memory.waiting.get(lab, now), lab))

    def start(turn: Turn, batch: list[str]) -> None:
        if not batch:
            return
        passed = run(turn, batch, sum(seconds[lab] for lab in batch))
        queue[:] = [lab for lab in queue if lab not in batch]
        memory.seconds |= passed
        memory.failed = sorted({*memory.failed, *batch} - passed.keys())
        memory.waiting = {lab: since for lab, since in memory.waiting.items() if lab not in passed}
        save()

    start(Turn.REQUIRED, [lab for lab in queue if turns[lab] == Turn.REQUIRED])
    overdue = [lab for lab in queue if lab in earlier]
    if overdue and left() > 0:
        # The oldest one runs even if it is too long, or it would wait for ever.
        share = left() * OVERDUE_SHARE - seconds[overdue[0]]
        start(Turn.OVERDUE, overdue[:1] + fitting(overdue[1:], seconds, share))
    for turn in Turn:
        # A batch often ends before its estimate, and then more labs fit.
        while batch := fitting([lab for lab in queue if turns[lab] == turn], seconds, left()):
            start(turn, batch)
