"""ResNet-18 with the weights of timm/resnet18.a1_in1k, and a new last layer."""

from collections import OrderedDict

import torch
from huggingface_hub import hf_hub_download
from safetensors.torch import load_file
from torch import nn

REPOSITORY = "timm/resnet18.a1_in1k"


class Block(nn.Module):
    """A residual block. Its attributes have the names of the published weights."""

    def __init__(self, inputs: int, outputs: int):
        super().__init__()
        stride = outputs // inputs
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.bn1 = nn.BatchNorm2d(outputs)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.bn2 = nn.BatchNorm2d(outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, stride, bias=False))
            self.downsample.append(nn.BatchNorm2d(outputs))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        hidden = self.bn1(self.conv1(x)).relu()
        residual = self.bn2(self.conv2(hidden))
        return (self.downsample(x) + residual).relu()


def pretrained(classes: int) -> nn.Module:
    """The network with a random last layer. The first call downloads the weights (47 MB)."""
    layers = OrderedDict(
        conv1=nn.Conv2d(3, 64, 7, stride=2, padding=3, bias=False),
        bn1=nn.BatchNorm2d(64),
        relu=nn.ReLU(),
        maxpool=nn.MaxPool2d(3, stride=2, padding=1),
        layer1=nn.Sequential(Block(64, 64), Block(64, 64)),
        layer2=nn.Sequential(Block(64, 128), Block(128, 128)),
        layer3=nn.Sequential(Block(128, 256), Block(256, 256)),
        layer4=nn.Sequential(Block(256, 512), Block(512, 512)),
        pool=nn.AdaptiveAvgPool2d(1),
        flatten=nn.Flatten(),
        fc=nn.Linear(512, classes),
    )
    weights = load_file(hf_hub_download(REPOSITORY, "model.safetensors"))
    model = nn.Sequential(layers)
    weights.update(model.fc.state_dict(prefix="fc."))
    model.load_state_dict(weights)
    return model
