"""This package moves messages between neighboring agents. Start reading at `neighborhood.Neighborhood`."""

from decentral.launcher import launched
from decentral.neighborhood.exchange import StartedExchange
from decentral.neighborhood.means import StartedMean
from decentral.neighborhood.neighborhood import InProcess, Neighborhood
from decentral.neighborhood.placement import place
from decentral.neighborhood.traffic import HEADER

__all__ = ["HEADER", "InProcess", "Neighborhood", "StartedExchange", "StartedMean", "launched", "place"]
