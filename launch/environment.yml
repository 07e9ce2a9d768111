# A conda environment with MPI. See "With conda" in docs/installation.md.
name: decentral
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python>=3.14
  - mpich # or openmpi, or impi_rt for Intel MPI
  - mpi4py
  - pip
