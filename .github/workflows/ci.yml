name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "0 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    name: ${{ matrix.stages }}
    strategy:
      fail-fast: false
      matrix: # The stages of `launch/test.sh --all` and the simulated GPU, each on a machine of its own.
        stages: [style format types manual, floors, numerics, ranks layout, slurm, serial, gpu, long]
        exclude: # The long tests run once a week, and on request.
          - stages: ${{ (github.event_name == 'push' || github.event_name == 'pull_request') && 'long' || '' }}
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: debian:12 # with the version of Slurm that the manual names
      options: --privileged --shm-size=2g # the tests build their cluster in namespaces
    steps:
      - name: Install a compiler and git
        run: apt-get update && apt-get install -y build-essential bzip2 ca-certificates git procps
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Trust the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, for MPICH and Intel MPI
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run --stage ${{ matrix.stages }}
      - name: Keep the timings
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: times of ${{ matrix.stages }}
          path: .pytest_cache/times/
          include-hidden-files: true

  macos:
    runs-on: macos-latest
    timeout-minutes: 45
    env:
      DECENTRAL_DATA_SOURCE: index
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: /bin/bash launch/demo.sh
      - run: /bin/bash launch/test.sh
      - name: Run a study
        run: .venv/bin/python -m pytest -q tests/host/test_other_platforms.py
