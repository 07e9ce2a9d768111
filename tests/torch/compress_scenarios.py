"""`compress` beside plain DDP. test_compress.py runs this under torchrun, on four ranks and on groups of two and three."""

import copy
import os
import sys

sys.modules["mpi4py"] = None
RANK = int(os.environ["RANK"])
if RANK == 1:  # This rank stands for another processor.
    os.environ.update(ATEN_CPU_CAPABILITY="default", DECENTRAL_KERNELS="numpy")

import pytest  # noqa: E402
import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from decentral.compressors.eden import OMEGA  # noqa: E402
from decentral.errors import ConfigError  # noqa: E402
from decentral.torch import CompressionState, compress, compression_hook  # noqa: E402


class Network(nn.Module):
    def __init__(self, sparse=False):
        super().__init__()
        self.embedding = nn.Embedding(50, 48, sparse=sparse)
        self.convolution = nn.Conv2d(12, 24, 2)
        self.hidden = nn.Linear(24, 70)
        self.optional = nn.Linear(70, 70)
        self.head = nn.Linear(70, 13)

    def forward(self, tokens, skip=False):
        x = self.convolution(self.embedding(tokens).reshape(-1, 12, 2, 2)).flatten(1).tanh()
        x = self.hidden(x).tanh()
        return self.head(x if skip else x + self.optional(x).tanh())


def network(**keys):
    torch.manual_seed(0)
    return Network(**keys)


def wrapped(group, model=None, **options):
    model = network() if model is None else copy.deepcopy(model)
    return DistributedDataParallel(model, process_group=group, bucket_cap_mb=0.005, **options)


def loss_of(model, step, rank=RANK, **keys):
    """Each rank has ten tokens of its own, and none has the last ten."""
    tokens = 10 * rank + torch.randint(10, (32,), generator=torch.Generator().manual_seed(step))
    return nn.functional.cross_entropy(model(tokens, **keys).float(), tokens % 13)


def assert_same_bits(tensors, group):
    own = torch.cat([t.detach().to_dense().flatten().double() for t in tensors])
    first = own.clone()
    dist.broadcast(first, 0, group)
    assert torch.equal(own, first)


def assert_like_ddp(ours, plain, group, bits=4):
    """Two quantizations add 2ω to the squared error if the ranks' gradients are orthogonal. The limit is twice that."""
    assert_same_bits([p.grad for p in ours.parameters() if p.grad is not None], group)
    for (name, p), q in zip(ours.named_parameters(), plain.parameters(), strict=True):
        assert (p.grad is None) == (q.grad is None), name
        if p.grad is not None:
            found = p.grad.to_dense().double()
            wanted = q.grad.to_dense().double()
            limit = 4 * OMEGA[bits] if p.ndim > 1 else max(4 * torch.finfo(p.dtype).eps, 1e-6) ** 2
            assert (found - wanted).square().sum() <= limit * wanted.square().sum(), name


def compare(group, model=None, bits=4, backward=lambda model, step: loss_of(model, step).backward(), **options):
    ours = compress(wrapped(group, model, **options), bits)
    plain = wrapped(group, model, **options)
    for step in range(3):  # DDP forms its buckets after the first step.
        for one in (ours, plain):
            one.zero_grad()
            backward(one, step)
        assert_like_ddp(ours, plain, group, bits)
    return ours


def gradients_and_bytes(group):
    for bits in (1, 2, 3, 4):
        ours = compare(group, bits=bits)
        assert not ours.module.embedding.weight.grad[40:].any()
        state = ours.compression_state
        assert bits < 32 * state.bytes_sent / state.bytes_uncompressed < bits + 3  # norms, biases and padding


def types_and_layouts(group):
    for dtype in (torch.float16, torch.bfloat16, torch.float64):
        compare(group, network().to(dtype))
    compare(group, network().to(memory_format=torch.channels_last), gradient_as_bucket_view=True)
    compare(group, network(sparse=True))
    compare(group, static_graph=True)
    transposed = network()
    transposed.embedding.weight.data = transposed.embedding.weight.data.T.contiguous().T
    assert not compare(group, transposed).module.embedding.weight.grad[40:].any()


def an_isolated_small_entry(group):
    def backward(model, step):
        weights = torch.randn(40, 40, generator=torch.Generator().manual_seed(10 * step + RANK))
        (model(torch.eye(41)) * torch.block_diag(weights, torch.tensor(1e-6))).sum().backward()

    compare(group, nn.Linear(41, 41), backward=backward)


def accumulation(group):
    def backward(model, step):
        with model.no_sync():
            loss_of(model, step + 100).backward()
        loss_of(model, step).backward()

    ours = compare(group, backward=backward, find_unused_parameters=True)
    once = compare(group, find_unused_parameters=True)
    assert ours.compression_state.bytes_sent == once.compression_state.bytes_sent


def unused_parameters(group):
    def backward(model, step):
        loss_of(model, step, skip=RANK > 0 or step == 1).backward()

    compare(group, backward=backward, find_unused_parameters=True)


def an_overflow_on_one_rank(group):
    for value in (float("inf"), float("nan")):
        model = compress(wrapped(group))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        weight = model.module.hidden.weight
        for step in range(3):
            before = weight.detach().clone()
            overflow = weight[3, 5] * value if step == RANK == 1 else 0
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step) + overflow).backward()
            scaler.step(optimizer)
            scaler.update()
            assert torch.equal(weight, before) == (step == 1)
        assert scaler.get_scale() == 512


def train(model, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        loss_of(model, step).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()


def loss_on_all_data(model, group):
    return sum(loss_of(getattr(model, "module", model), 999, rank).item() for rank in range(group.size()))


def optimizers(group):
    for kind, rate in ((torch.optim.SGD, 0.2), (torch.optim.AdamW, 1e-3), (torch.optim.Adagrad, 4e-3)):
        models = compress(wrapped(group)), wrapped(group), network()
        for model in models:
            train(model, kind(model.parameters(), rate), range(20))
        ours, plain, alone = (loss_on_all_data(model, group) for model in models)
        assert abs(ours / plain - 1) < 0.03 < (alone / plain - 1) / 2, (kind, ours, plain, alone)


def uneven_inputs(group):
    models = compress(wrapped(group)), wrapped(group)
    for model in models:
        with model.join():
            train(model, torch.optim.SGD(model.parameters(), 0.2), range(3 + 2 * RANK))
    assert_same_bits(models[0].parameters(), group)
    start = network().hidden.weight
    ours, plain = (model.module.hidden.weight - start for model in models)
    assert (ours - plain).square().sum() < 4 * OMEGA[4] * plain.square().sum()


def resume(group):
    """With find_unused_parameters, DDP has the same buckets in all steps."""
    model = compress(wrapped(group, find_unused_parameters=True), 2)
    train(model, torch.optim.SGD(model.parameters(), 0.2), range(3))
    resumed = wrapped(group, find_unused_parameters=True)
    resumed.load_state_dict(model.state_dict())
    resumed.register_comm_hook(CompressionState(2, group), compression_hook)
    for one in (model, resumed):
        train(one, torch.optim.SGD(one.parameters(), 0.2), range(3, 6))
    assert all(map(torch.equal, model.parameters(), resumed.parameters()))


def refusals(group):
    with pytest.raises(ConfigError, match="bits = 8: give an integer from 1 to 4"):
        compress(wrapped(group), 8)
    with pytest.raises(ConfigError, match="got a Network, and needs a model under DistributedDataParallel"):
        compress(network())
    with pytest.raises(ConfigError, match="bits = 4 on one rank and 2 on another"):
        compress(wrapped(group), 4 if RANK else 2)
    with pytest.raises(ConfigError, match="skip_all_reduce_unused_params"):
        compress(wrapped(group, skip_all_reduce_unused_params=True))
    model = compress(wrapped(group))
    with pytest.raises(ConfigError, match="another communication hook"):
        compress(model)
    with pytest.raises(ConfigError, match="divide_by_initial_world_size"), model.join(False):
        loss_of(model, 0).backward()


def two_sharded_nodes():
    """Against FSDP2's own hybrid sharding. The head has an uneven shard, a bias is frozen, and a layer is once unused."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    def sharded(mesh):
        model = network()
        model.hidden.bias.requires_grad_(False)
        fully_shard(model.embedding, mesh=mesh)
        return fully_shard(model, mesh=mesh)

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
    ours = compress(sharded(mesh["shard"]), process_group=mesh["node"].get_group())
    plain = sharded(mesh)
    for skip in (False, True):
        gathered = []
        for model in (ours, plain):
            model.zero_grad()
            loss_of(model, 0, skip=skip).backward()
            gathered.append(network())
            for whole, p in zip(gathered[-1].parameters(), model.parameters(), strict=True):
                whole.grad = None if p.grad is None else p.grad.full_tensor()
        assert_like_ddp(*gathered, group=None)
        assert skip or ours.compression_state.bytes_sent < ours.compression_state.bytes_uncompressed / 3
    for model, group in (plain, mesh["node"].get_group()), (ours, mesh["shard"].get_group()), (ours, None):
        with pytest.raises(ConfigError, match="shard within a node"):
            compress(model, process_group=group)


SCENARIOS = [
    gradients_and_bytes,
    types_and_layouts,
    an_isolated_small_entry,
    accumulation,
    unused_parameters,
    an_overflow_on_one_rank,
    optimizers,
    uneven_inputs,
    resume,
    refusals,
]

if __name__ == "__main__":
    dist.init_process_group("gloo")
    for size in range(2, dist.get_world_size() + 1):
        group = dist.new_group(list(range(size)))
        if size > RANK:
            for scenario in SCENARIOS:
                scenario(group)
        dist.barrier()
        if RANK == 0:
            print(f"passed on {size} ranks", flush=True)
    two_sharded_nodes()
    dist.destroy_process_group()
