# The manual. `mkdocs serve` shows it, and `mkdocs build --strict` writes it to site/. Neither needs a network.
site_name: decentral
site_description: Decentralized training with compressed messages, in one process or on MPI
use_directory_urls: false # the built pages also work from the file system

theme:
  name: material
  font: false # it would be loaded from the internet
  icon:
    logo: material/graph-outline
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight, toc.integrate]

extra:
  polyfills: [theme/iframe-worker.js]
extra_css: [theme/manual.css]

plugins:
  - search
  - offline

hooks:
  - docs/hooks.py

exclude_docs: |
  *.py
  __pycache__/
  /api.toml
  /keys.toml

not_in_nav: |
  /repository/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true

nav:
  - Home: index.md
  - Getting started:
      - installation.md
      - quickstart.md
      - Fit your table: tutorials/coefficients.md
      - recipes.md
      - troubleshooting.md
  - Compare methods and graphs:
      - tutorials/compare.md
      - tutorials/topology.md
      - studies.md
      - reports.md
  - Clusters and GPUs:
      - clusters.md
      - fault-tolerance.md
      - gpu.md
  - Parts of an experiment:
      - algorithms.md
      - lt-admm-cc.md
      - federated.md
      - compressors.md
      - graphs.md
      - interventions.md
      - data.md
      - step-sizes.md
  - PyTorch:
      - Models in a configured run:
          - tutorials/train.md
          - tutorials/sites.md
          - tasks.md
          - networks.md
          - pruning.md
      - Your own loop:
          - tutorials/language-model.md
          - pytorch.md
          - lt-admm-cc-adamw.md
          - compress.md
          - frameworks.md
          - sharded.md
  - Results:
      - findings.md
      - performance.md
      - limitations.md
  - Reference:
      - Configuration: configuration.md
      - Command line: cli.md
      - Methods: [All methods: methods/index.md] # docs/hooks.py adds the others
      - Python API:
          - All names: python-api.md
          - Estimators for tables: api/linear_model.md
          - Running experiments: api/running.md
          - Running the rounds: api/rounds.md
          - Studies and reports: api/studies.md
          - Graphs and data: api/graphs.md
          - PyTorch: api/pytorch.md
          - Integrations: api/integrations.md
          - Extension points: api/extending.md
          - Exceptions: api/errors.md
      - file-formats.md
      - run-folder.md
      - network-model.md
      - glossary.md
  - Extending:
      - extending/algorithm.md
      - extending/compressor.md
      - extending/problem.md
