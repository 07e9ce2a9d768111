"""The dual step sizes of `pairs` are rounded and widened on the device."""

from types import SimpleNamespace

import numpy as np

from decentral.kernels import pairs


def test_every_bfloat16_has_the_bits_of_numpy(on_gpu):
    import torch

    from decentral.torch.loop.pairs import gains

    own = (np.arange(1 << 16, dtype=np.uint32) << 16 | 0xC001).view(np.float32)
    both = own, np.random.default_rng(0).permutation(own)
    expected = np.minimum(*(pairs.to_float(pairs.narrow(values)) for values in both))
    with on_gpu():
        home = on_gpu.device
        bits = [{("w", "sgd"): gains._narrow(torch.tensor(values).to(home)).cpu().numpy()} for values in both]
        found = gains.smaller(*bits, SimpleNamespace(parameters=[SimpleNamespace(name="w", home=home)]))["w"]["sgd"]
        assert found.device == home
        assert found.cpu().numpy().tobytes() == expected.tobytes()
