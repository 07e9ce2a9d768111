#!/bin/sh
# The tests of other MPIs hardly compute, and optimizing the kernels would take half of their installation.
exec cc "$@" -O0
