"""The built-in networks, as in problem = { name = "torch", model = "gpt", params = { layers = 4, width = 128 } }.

Like a user-defined model, each is a function (features, outputs, **params) that returns a torch.nn.Module.
"""

from collections.abc import Sequence
from itertools import pairwise
from math import gcd, isqrt

from torch import Tensor, arange, nn
from torch.nn import functional as F

WIDE = 16
"""With fewer channels, the gradient of a strided shortcut in channels-last format can crash PyTorch on a CPU."""


def mlp(features: int, outputs: int, hidden: Sequence[int] = (200, 200), dropout: float = 0.0) -> nn.Module:
    """Return a multilayer perceptron with ReLU activations and hidden layers of these widths, each with dropout."""
    layers = [
        part for a, b in pairwise((features, *hidden)) for part in (nn.Linear(a, b), nn.ReLU(), *dropped(dropout))
    ]
    return nn.Sequential(*layers, nn.Linear((features, *hidden)[-1], outputs))


def cnn(features: int, outputs: int, width: int = 16, hidden: int = 128) -> nn.Module:
    """Return a network for small square images: two convolutions with 2 x 2 max pooling, then two linear layers."""
    colours, side = image(features)
    return nn.Sequential(
        Image(colours, side),
        nn.Conv2d(colours, width, 3, padding=1), nn.MaxPool2d(2), nn.ReLU(),
        nn.Conv2d(width, 2 * width, 3, padding=1), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten(),
        nn.Linear(2 * width * (side // 4) ** 2, hidden), nn.ReLU(), nn.Linear(hidden, outputs),
    )  # fmt: skip


def lenet(features: int, outputs: int) -> nn.Module:
    """Return LeNet with ReLU and max pooling (LeCun et al., Gradient-based learning applied to document recognition, 1998)."""
    colours, side = image(features)
    return nn.Sequential(
        Image(colours, side),
        nn.Conv2d(colours, 6, 5), nn.MaxPool2d(2), nn.ReLU(),
        nn.Conv2d(6, 16, 5), nn.MaxPool2d(2), nn.ReLU(), nn.Flatten(),
        nn.Linear(16 * (((side - 4) // 2 - 4) // 2) ** 2, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU(), nn.Linear(84, outputs),
    )  # fmt: skip


def resnet18(features: int, outputs: int, width: int = 64) -> nn.Module:
    """Return ResNet-18 for 32 x 32 images, with GroupNorm instead of BatchNorm.

    He et al., Deep residual learning for image recognition, 2015.
    """
    colours, side = image(features)
    layers: list[nn.Module] = [Image(colours, side, width >= WIDE), *normed(colours, width, 3, 1), nn.ReLU()]
    for before, after, stride in ((1, 1, 1), (1, 2, 2), (2, 4, 2), (4, 8, 2)):
        layers += [Residual(before * width, after * width, stride), Residual(after * width, after * width, 1)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8 * width, outputs))


def resnet20(features: int, outputs: int, width: int = 16, dropout: float = 0.0) -> nn.Module:
    """Return ResNet-20 for 32 x 32 images, with BatchNorm, projection shortcuts, and dropout before the last layer.

    He et al., Deep residual learning for image recognition, 2015.
    """
    colours, side = image(features)
    body = nn.Sequential(Image(colours, side, width >= WIDE), *normed(colours, width, 3, 1, batch_norm=True), nn.ReLU())
    for before, after, stride in ((1, 1, 1), (1, 2, 2), (2, 4, 2)):
        body.append(Residual(before * width, after * width, stride, batch_norm=True))
        body.extend(Residual(after * width, after * width, 1, batch_norm=True) for _ in range(2))
    for layer in body.modules():
        if isinstance(layer, nn.Conv2d):
            nn.init.kaiming_normal_(layer.weight, mode="fan_out")
    return nn.Sequential(*body, nn.AdaptiveAvgPool2d(1), nn.Flatten(), *dropped(dropout), nn.Linear(4 * width, outputs))


def dropped(probability: float) -> list[nn.Module]:
    """Return a dropout layer, or no layer if the probability is 0."""
    return [nn.Dropout(probability)] if probability else []


def image(features: int) -> tuple[int, int]:
    """Return the number of channels and the side length of a square image with this many features."""
    for colours in (1, 3):
        side = isqrt(features // colours)
        if colours * side**2 == features:
            return colours, side
    raise ValueError(f"samples of {features} features are not square images with one or three channels")


class Image(nn.Module):
    """Reshapes flat samples to images (samples, channels, side, side) in channels-last memory format.

    In that format, convolution and pooling take up to a third less time on a CPU.
    """

    channels_last = True  # A pickled module may lack it.

    def __init__(self, colours: int, side: int, channels_last: bool = True):
        super().__init__()
        self.channels_last = channels_last
        self.shape = colours, side, side

    def forward(self, x: Tensor) -> Tensor:
        colours, height, width = self.shape
        if not self.channels_last:
            return x.view(-1, colours, height, width)
        # With one channel, contiguous() would keep the strides of channels-first.
        pixels = x.view(-1, colours, height, width).permute(0, 2, 3, 1).flatten()
        return pixels.view(-1, height, width, colours).permute(0, 3, 1, 2)


def normed(before: int, after: int, size: int, stride: int, batch_norm: bool = False) -> list[nn.Module]:
    """Return a convolution and a BatchNorm, or else a GroupNorm with about 16 channels per group."""
    return [
        nn.Conv2d(before, after, size, stride, size // 2, bias=False),
        nn.BatchNorm2d(after) if batch_norm else nn.GroupNorm(gcd(after, max(1, after // 16)), after),
    ]


class Residual(nn.Module):
    def __init__(self, before: int, after: int, stride: int, batch_norm: bool = False):
        super().__init__()
        self.inner = nn.Sequential(
            *normed(before, after, 3, stride, batch_norm), nn.ReLU(), *normed(after, after, 3, 1, batch_norm)
        )
        self.past = nn.Identity() if before == after else nn.Sequential(*normed(before, after, 1, stride, batch_norm))

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(self.past(x) + self.inner(x))


def gpt(features: int, outputs: int, layers: int = 2, width: int = 64, heads: int = 4) -> nn.Module:
    """Return a causal transformer that maps character indices (B, features) to next-character logits (B, features, outputs).

    It follows Radford et al., Language models are unsupervised multitask learners, 2019. Its linear layers have no biases.
    """
    if width % heads:
        raise ValueError(f"width = {width} is not a multiple of heads = {heads}")
    return GPT(features, outputs, layers, width, heads)


class GPT(nn.Module):
    def __init__(self, block: int, characters: int, layers: int, width: int, heads: int):
        super().__init__()
        self.character, self.place = nn.Embedding(characters, width), nn.Embedding(block, width)
        self.layers = nn.Sequential(*(Layer(width, heads) for _ in range(layers)), nn.LayerNorm(width))
        for embedding in (self.character, self.place):
            nn.init.normal_(embedding.weight, std=0.1)
        for name, p in self.layers.named_parameters():
            # Scale by fan-in, since 0.02 is too small for a narrow network. Residual outputs are also scaled by depth.
            if p.ndim == 2:
                nn.init.normal_(p, std=(p.shape[1] * (2 * layers if name.endswith("out.weight") else 1)) ** -0.5)

    def forward(self, X: Tensor) -> Tensor:
        place = arange(X.shape[1], device=X.device)
        hidden = self.layers(self.character(X) + self.place(place))
        return F.linear(hidden, self.character.weight)


def lstm(features: int, outputs: int, layers: int = 2, width: int = 64, embedding: int = 8) -> nn.Module:
    """Return an LSTM that maps character indices (B, features) to next-character logits (B, features, outputs).

    Hochreiter and Schmidhuber, Long short-term memory, 1997. With width = 256 it is that of McMahan et al., 2017, arXiv 1602.05629.
    """
    return LSTM(outputs, layers, width, embedding)


class LSTM(nn.Module):
    def __init__(self, characters: int, layers: int, width: int, embedding: int):
        super().__init__()
        self.character = nn.Embedding(characters, embedding)
        self.layers = nn.LSTM(embedding, width, layers, batch_first=True)
        self.out = nn.Linear(width, characters)

    def forward(self, X: Tensor) -> Tensor:
        scores: Tensor = self.out(self.layers(self.character(X))[0])
        return scores


class Layer(nn.Module):
    """A transformer block: causal self-attention and a feed-forward network, each with a residual connection."""

    def __init__(self, width: int, heads: int):
        super().__init__()
        self.heads = heads
        self.norm, self.norm_2 = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention, self.out = nn.Linear(width, 3 * width, bias=False), nn.Linear(width, width, bias=False)
        self.wide = nn.Linear(width, 4 * width, bias=False)
        self.wide_out = nn.Linear(4 * width, width, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        rows, block, width = x.shape
        q, k, v = self.attention(self.norm(x)).view(rows, block, 3, self.heads, -1).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.out(attended.transpose(1, 2).reshape(rows, block, width))
        return x + self.wide_out(F.gelu(self.wide(self.norm_2(x))))
