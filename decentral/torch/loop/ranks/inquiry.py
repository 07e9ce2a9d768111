"""A question to all other ranks, where a collective call would hang because only some of them might make it."""

import time
from collections.abc import Callable

import numpy as np

from decentral.torch.loop.ranks.job import Job
from decentral.transport.progress import rest
from decentral.transport.watchdog import watch

Occasion = tuple[int, ...]
"""These numbers are equal on the ranks that ask at the same point of their scripts, and never repeat."""
NO = 0


class Inquiry:
    """A rank writes its own answer to all others. It waits for theirs, or until one is seen to go on without it.

    Ranks that act on the answers must begin with a collective call. One that just went on would seem not to have asked.
    """

    def __init__(self, job: Job, topic: tuple[str, int], where: str):
        self._job = job
        self._topic = topic
        self._where = where
        self._answered: dict[int, Occasion] = {}

    def ask(self, occasion: Occasion, own: int, others: list[int], is_awaited: Callable[[], bool]) -> list[int]:
        """Return the answers of all ranks, or an empty list if one has said `NO` or has gone on."""
        mailbox = self._job.mailbox()
        topic = (*self._topic, *occasion)
        for name in others:
            mailbox.send(name, self._topic, np.array(occasion, np.int64))
            mailbox.send(name, topic, np.array([own], np.uint8))
        answers = {mailbox.name: own}
        begun = time.monotonic()
        with watch(self._where):
            while NO not in answers.values():
                if len(answers) > len(others):
                    return list(answers.values())
                if mailbox.dead or is_awaited():
                    break
                self._job.poll()  # After the rest, it could refuse the next question of a rank that has answered.
                rest(time.monotonic() - begun)
                mailbox.advance()
                for name in others:
                    if (answer := mailbox.take(name, topic)) is not None:
                        answers.setdefault(name, int(answer[0]))
        return []

    def answer(self, answer_to: Callable[[Occasion], int | None]) -> None:
        """Answer the ranks in `ask`, while this one waits for something else. None leaves a question open."""
        mailbox = self._job.mailbox()
        mailbox.advance()
        for name in list(mailbox.received):
            if (question := mailbox.peek(name, self._topic)) is None:
                continue
            occasion = tuple(question.view(np.int64).tolist())
            if self._answered.get(name) != occasion and (answer := answer_to(occasion)) is not None:
                self._answered[name] = occasion
                mailbox.send(name, (*self._topic, *occasion), np.array([answer], np.uint8))
