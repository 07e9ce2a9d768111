"""An engine implements the communication of one training method. `base.Engine` defines the interface."""
