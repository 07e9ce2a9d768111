"""This module encodes the *gains* of `pairs`, which are the per-block step sizes of the dual updates.

A message names its optimizers and parameters, because ranks may discover a second optimizer at different steps. A gain
that a rank does not send counts as 0. Both ends of an edge use the smaller of their two gains, which preserves the sum
of the dual variables.
"""

from collections import defaultdict

import msgspec
import numpy as np
import torch

from decentral.kernels import pairs
from decentral.state import Array
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.dual import Dual

Gains = dict[str, dict[str, torch.Tensor]]
"""This type maps a parameter's name and then an optimizer's label to the step sizes of the dual update."""
HostGains = dict[tuple[str, str], Array]
"""This type maps a parameter's name and an optimizer's label to a host array of the step sizes of the dual update.

An int16 array holds the bits of bfloat16 numbers. They are not negative, so the bits have the order of the numbers.
"""


class Section(msgspec.Struct, array_like=True):
    """The part of a message that holds the step sizes (gains) for the dual variables that belong to one optimizer.

    Attributes:
        parameters: The indices of the optimizer's parameters.
        missed: For each parameter, the number of steps since the last exchange in which it had no gradient, or one of
            the negative markers `dual.SILENT` and `dual.UNEVEN`.
        gains: The concatenated gains of these parameters.
    """

    parameters: list[int]
    missed: list[int]
    gains: bytearray


_DECODER = msgspec.msgpack.Decoder(dict[str, Section])


def encode(correction: Correction, dtype: torch.dtype = torch.float32) -> bytes:
    """Return a message with the current step sizes of all dual variables in `correction`, as float32 or bfloat16."""
    numbers = {name: number for number, name in enumerate(correction.duals)}
    by_label: dict[str, list[Dual]] = defaultdict(list)
    for label, dual in correction.all():
        by_label[label].append(dual)
    sections = {}
    for label, duals in by_label.items():
        gains = torch.cat([dual.gain.to(duals[0].gain.device) for dual in duals])
        if dtype == torch.bfloat16:
            gains = _narrow(gains)
        parameters = [numbers[dual.parameter.name] for dual in duals]
        sections[label] = Section(parameters, [dual.reported for dual in duals], bytearray(gains.cpu().numpy()))
    return msgspec.msgpack.encode(sections)


def _narrow(gains: torch.Tensor) -> torch.Tensor:
    """Return the bits of `pairs.narrow` as int16, computed on the tensor's device."""
    bits = (gains.view(torch.int32) >> 16).to(torch.int16)
    return bits.clamp_(min=0).masked_fill_(bits >= int(pairs.INVALID), 0)


def read(message: Array, correction: Correction, dtype: torch.dtype = torch.float32) -> HostGains:
    """Return the dual step sizes in a message, by parameter name and optimizer label.

    The message also counts the steps in which each parameter had no gradient. `Dual.compare` receives these counts, to
    detect parameters that have gradients on some ranks only.
    """
    parameters = correction.parameters
    found: HostGains = {}
    for label, section in _DECODER.decode(message.data).items():
        values = np.frombuffer(section.gains, np.int16 if dtype == torch.bfloat16 else np.float32)
        at = 0
        for number, missed in zip(section.parameters, section.missed, strict=True):
            one = parameters[number]
            found[one.name, label] = values[at : at + one.blocks]
            at += one.blocks
            if label in correction.duals[one.name]:
                dual = correction.duals[one.name][label]
                dual.compare(missed, dual.reported)
    return found


def smaller(own: HostGains, other: HostGains, correction: Correction) -> Gains:
    """Return the elementwise minimum of two ranks' dual step sizes, for the dual variables that both ranks have."""
    return _to_homes({key: np.minimum(gain, other[key]) for key, gain in own.items() if key in other}, correction)


def _to_homes(gains: HostGains, correction: Correction) -> Gains:
    """Move dual step sizes from the host to the devices of their dual variables, concatenated into one transfer."""
    found: Gains = defaultdict(dict)
    if not gains:
        return found
    homes = {one.name: one.home for one in correction.parameters}
    first, _ = next(iter(gains))
    joined = torch.from_numpy(np.concatenate(list(gains.values()))).to(homes[first])
    if joined.dtype == torch.int16:
        joined = (joined.to(torch.int32) << 16).view(torch.float32)
    for (name, label), part in zip(gains, joined.split([len(gain) for gain in gains.values()]), strict=True):
        found[name][label] = part.to(homes[name])
    return found
