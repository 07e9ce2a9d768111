"""Random graphs, and writers that imitate how programs and people save them."""

import io
import json
import pprint
import random

import networkx as nx
import numpy as np

CITIES = "Agen Brest Caen Dijon Evry Foix Gap Lille Lyon Metz Nice Paris".split()


class Sample:
    """A connected graph of 2 to 12 nodes, with its edges counted from 0, from 1, and named."""

    def __init__(self, seed):
        rng = random.Random(seed)
        self.n = n = rng.choice([2, 3, 3, 4, 4, 5, 5, 6, 7, 9, 12])
        tree = nx.Graph((rng.randrange(i), i) for i in range(1, n))
        dense = nx.compose(tree, nx.gnp_random_graph(n, 0.3, seed))
        families = [nx.path_graph(n), nx.cycle_graph(n), nx.star_graph(n - 1), nx.complete_graph(n)]
        edges = [*rng.choice([tree, dense, dense, dense, *families]).edges]
        if rng.random() < 0.5:
            new = rng.sample(range(n), n)
            edges = [(new[i], new[j]) for i, j in rng.sample(edges, len(edges))]
        self.m = len(edges)
        self.zero = edges
        self.one = [(i + 1, j + 1) for i, j in edges]
        self.named = [(CITIES[i], CITIES[j]) for i, j in edges]
        self.both = sorted(edges + [(j, i) for i, j in edges])
        self.weighted = [(i, j, rng.randint(1, 9)) for i, j in edges]
        self.real = [(i, j, w + 0.5) for i, j, w in self.weighted]
        self.graph = nx.empty_graph(n)
        self.graph.add_weighted_edges_from(self.weighted)
        self.a = nx.to_numpy_array(self.graph, dtype=int, weight=None)
        self.w = nx.to_numpy_array(self.graph, dtype=int)
        self.lists = nx.to_dict_of_lists(self.graph)
        self.lists_one = [[j + 1 for j in others] for others in self.lists.values()]
        self.cities = {CITIES[i]: [CITIES[j] for j in others] for i, others in self.lists.items()}
        self.v = [f'"V{i + 1}"' for i in range(n)]
        self.expected = sorted(map(sorted, edges))


def table(rows, sep=" ", top=None):
    return "".join(sep.join(map(str, row)) + "\n" for row in ([] if top is None else [top]) + [*rows])


def lines(pattern, rows):
    return "".join(pattern.format(*row) + "\n" for row in rows)


def indexed(rows, first=0, pattern="{}"):
    return [(pattern.format(i), *row) for i, row in enumerate(rows, first)]


def joined(lists, sep):
    return [(node, sep.join(map(str, others))) for node, others in lists.items()]


def numpy(save, a):
    stream = io.BytesIO()
    save(stream, a)
    return stream.getvalue()


def incidence(s):
    return nx.incidence_matrix(s.graph, oriented=True).toarray().astype(int)


ORDINARY = {
    "edges.txt": lambda s: table(s.zero),
    "names.csv": lambda s: table(s.named, ","),
    "repeated.txt": lambda s: table([*s.zero, s.zero[0], (1, 1)]),
    "weights.txt": lambda s: table(s.weighted),
    "ones.txt": lambda s: lines("{} {} 1", s.one),
    "konect.txt": lambda s: "% sym\n" + lines("{} {} {} 1700000000", s.weighted),
    "snap.txt": lambda s: f"# Nodes: {s.n}\n# FromNodeId\tToNodeId\n" + table(s.both, "\t"),
    "count.txt": lambda s: table(s.one, top=[s.n]),
    "count-matrix.txt": lambda s: table(s.a, top=[s.n]),
    "igraph.ncol": lambda s: lines("{} {} 0.5", s.named),
    "r-matrix.csv": lambda s: table(indexed(s.a, 1, '"{}"'), ",", ['""', *s.v]),
    "r-weights.csv": lambda s: table(indexed(s.w, 1, '"{}"'), ";", ['""', *s.v]),
    "r-matrix.txt": lambda s: table(indexed(s.a, 1, '"{}"'), " ", s.v),
    "r-no-row-names.csv": lambda s: table(s.a, ",", s.v),
    "r-printed.txt": lambda s: table(indexed(s.a, 1, "[{},]"), " ", [f"[,{i + 1}]" for i in range(s.n)]),
    "r-edges.csv": lambda s: table(indexed(s.one, 1, '"{}"'), ",", ['""', *s.v[:2]]),
    "r-edges.txt": lambda s: table(indexed(s.one, 1, '"{}"'), " ", s.v[:2]),
    "pandas-edges.csv": lambda s: table(indexed(s.weighted), ",", ["", "source", "target", "weight"]),
    "pandas-unnamed.csv": lambda s: table(indexed(s.zero), ",", ["", 0, 1]),
    "pandas-printed.txt": lambda s: table(indexed(s.zero), "  ", ["", "source", "target"]),
    "pandas-matrix.csv": lambda s: table(indexed(s.a * 1.0), ",", ["", *range(s.n)]),
    "pandas-matrix.txt": lambda s: table(indexed(s.a), "  ", ["", *range(s.n)]),
    "pandas-no-index.csv": lambda s: table(s.a, ",", range(s.n)),
    "pandas-no-header.csv": lambda s: table(indexed(s.a), ","),
    "numpy-matrix.txt": lambda s: numpy(np.savetxt, s.w),
    "numpy-edges.txt": lambda s: numpy(np.savetxt, s.real),
    "numpy-printed.txt": lambda s: str(s.a),
    "numpy-repr.txt": lambda s: repr(s.a),
    "matrix.npy": lambda s: numpy(np.save, s.w),
    "edges.npy": lambda s: numpy(np.save, s.zero),
    "laplacian.csv": lambda s: table(np.diag(s.a.sum(0)) - s.a, ","),
    "mixing.csv": lambda s: table((np.eye(s.n) - (np.diag(s.a.sum(0)) - s.a) / s.n).round(4), ","),
    "matlab-table.csv": lambda s: "EndNodes_1,EndNodes_2,Weight\n" + lines("{},{},1", s.one),
    "matlab-matrix.csv": lambda s: table(s.a, ",", [f"Var{i + 1}" for i in range(s.n)]),
    "networkx.edges": lambda s: "\n".join(nx.generate_edgelist(s.graph)),
    "networkx-lists.txt": lambda s: "\n".join(nx.generate_adjlist(s.graph)),
    "lists.txt": lambda s: table(indexed(s.lists.values())),
    "lists.csv": lambda s: lines("{},{}", joined(s.cities, ",")),
    "colons.txt": lambda s: lines("{}: {}", joined(s.cities, ", ")),
    "rows.txt": lambda s: table(s.lists_one),
    "pyg.txt": lambda s: table(np.transpose(s.both)),
    "pyg-once.csv": lambda s: table(np.transpose(s.one), ","),
    "pyg-printed.txt": lambda s: f"tensor({np.transpose(s.both).tolist()})",
    "pyg.json": lambda s: json.dumps(np.transpose(s.zero).tolist()),
    "pyg.npy": lambda s: numpy(np.save, np.transpose(s.both)),
    "metis.graph": lambda s: table(s.lists_one, top=[s.n, s.m]),
    "metis.txt": lambda s: table(s.lists_one, top=[s.n, s.m]),
    "metis-weights.txt": lambda s: table([[3, *(f"{j} 2" for j in r)] for r in s.lists_one], top=[s.n, s.m, "011"]),
    "dimacs.txt": lambda s: f"c graph\np edge {s.n} {s.m}\n" + lines("e {} {}", s.one),
    "pace.txt": lambda s: f"p tw {s.n} {s.m}\n" + table(s.one),
    "pajek.net": lambda s: f"*Vertices {s.n}\n*Edges\n" + table(s.one),
    "pajek-notes.net": lambda s: (
        f'*Network a\n*Description "b"\nc d\n*Date 1\n*Vertices {s.n}\n*Edges\n' + table(s.one)
    ),
    "sheet.csv": lambda s: "\ufeffLinks;;\r\n;;\r\nvon;nach;km\r\n" + lines("{};{};1,5\r", s.named),
    "sheet-matrix.tsv": lambda s: table(np.c_[CITIES[: s.n], s.a], "\t", ["city", *s.cities]),
    "printed-items.txt": lambda s: lines("{}: {}", s.cities.items()),
    "printed-old-line-ends.txt": lambda s: lines("{}: {}", s.cities.items()).replace("\n", "\r"),
    "printed-pairs.txt": lambda s: lines("{} {}", s.lists.items()),
    "printed-dict.txt": lambda s: pprint.pformat(s.cities),
    "printed-sets.txt": lambda s: str({i: set(others) for i, others in s.lists.items()}),
    "printed-edges.txt": lambda s: repr(s.graph.edges),
    "printed-names.txt": lambda s: str([*map(list, s.named)]),
    "printed-tuples.txt": lambda s: "\n".join(map(str, s.named)),
    "edges.json": lambda s: json.dumps(s.zero),
    "weights.json": lambda s: json.dumps(s.weighted),
    "matrix.json": lambda s: json.dumps(s.w.tolist()),
    "rows.json": lambda s: json.dumps([*s.lists.values()]),
    "rows-one.json": lambda s: json.dumps(s.lists_one),
    "lists.json": lambda s: json.dumps(s.cities),
}
UNUSUAL = {
    "pyg-weights.txt": lambda s: table(np.transpose(s.weighted)),
    "pyg-weights.json": lambda s: json.dumps(np.transpose(s.weighted).tolist()),
    "pyg-header.csv": lambda s: table(np.transpose(s.one), ",", [f"V{i + 1}" for i in range(s.m)]),
    "pyg-names.txt": lambda s: table(np.transpose(s.named)),
    "pyg-repr.txt": lambda s: repr(np.transpose(s.zero)),
    "rows-counted.txt": lambda s: table(s.lists.values(), top=[s.n]),
    "rows-zero-counts.txt": lambda s: table(s.lists.values(), top=[s.n, s.m]),
    "two-counts.txt": lambda s: f"{s.n}\n{s.m}\n" + table(s.zero),
    "nodes-first.txt": lambda s: table(s.named, top=s.cities),
    "later-neighbors.txt": lambda s: table(r for x in nx.generate_adjlist(s.graph) if len(r := x.split()) > 1),
    "quoted-lists.csv": lambda s: "node,neighbors\n" + lines('{},"{}"', joined(s.cities, ";")),
    "items.json": lambda s: json.dumps([[i, *r] for i, r in s.lists.items()]),
    "printed-rows.txt": lambda s: "\n".join(map(str, s.lists.values())),
    "printed-tuple-items.txt": lambda s: lines("{}: {}", [(i, tuple(r)) for i, r in s.cities.items()]),
    "printed-arrays.txt": lambda s: lines("{}: {}", [(i, np.array(r)) for i, r in s.lists.items()]),
    "colon-matrix.txt": lambda s: table(indexed(s.a, 0, "{}:")),
    "colon-edges.txt": lambda s: table(indexed(s.named, 0, "{}:")),
    "colon-weights.txt": lambda s: lines("{}: {}:0.5", joined(s.lists, ":0.5 ")),
    "r-wide.csv": lambda s: table(indexed(s.weighted, 1, '"{}"'), ",", ['""', "V1", "V2", "V3"]),
    "r-logical.csv": lambda s: table(np.where(s.a, "TRUE", "FALSE"), ",", s.v),
    "totals.csv": lambda s: table(np.c_[CITIES[: s.n], s.a, s.a.sum(0)], ",", ["", *s.cities, "Total"]),
    "ucinet.txt": lambda s: f"dl n={s.n}\nformat = edgelist1\ndata:\n" + table(s.one),
    "weight-first.txt": lambda s: lines("{2} {0} {1}", s.real),
    "unoriented.csv": lambda s: table(abs(incidence(s)), ","),
    "whole-weights.npy": lambda s: numpy(np.save, s.weighted),
    "counts.txt": lambda s: table(s.one, top=[s.n, s.m]),
    "counts-zero.txt": lambda s: table(s.weighted, top=[s.n, s.m]),
    "counts-matrix.txt": lambda s: table(s.a, top=[s.n, s.n]),
    "counts-lists.txt": lambda s: table(indexed(s.lists.values()), top=[s.n, s.m]),
    "index.csv": lambda s: table(indexed(s.one), ","),
    "index-one.csv": lambda s: table(indexed(s.one, 1), ","),
    "pandas-real.csv": lambda s: table(s.real, ",", range(3)),
    "pandas-pyg.csv": lambda s: table(indexed(np.transpose(s.both)), ",", ["", *range(2 * s.m)]),
    "pandas-lists.csv": lambda s: "node,neighbors\n" + lines('{},"{}"', s.lists.items()),
    "pandas-columns.json": lambda s: json.dumps(dict(enumerate(s.a.tolist()))),
    "r-subset.txt": lambda s: table(indexed(s.one, 3, '"{}"'), " ", ['"from"', '"to"']),
    "r-printed-edges.txt": lambda s: table(indexed(s.one, 1, "[{},]"), " ", ["[,1]", "[,2]"]),
    "r-sparse.txt": lambda s: table(indexed(np.where(s.a, "1", "."), 1, "[{},]")),
    "corner.csv": lambda s: table(indexed(s.a, 1), ",", range(s.n + 1)),
    "upper.txt": lambda s: table(np.triu(s.w)),
    "lower.txt": lambda s: table(row[: i + 1] for i, row in enumerate(s.w)),
    "blanks.csv": lambda s: table(np.c_[CITIES[: s.n], np.where(s.a, "x", "")], ",", ["", *s.cities]),
    "distances.csv": lambda s: table(np.where(s.a + np.eye(s.n), s.w, np.inf), ","),
    "incidence.txt": lambda s: table(incidence(s)),
    "incidence-rows.txt": lambda s: table(incidence(s).T),
    "matlab-literal.txt": lambda s: "A = [" + table(s.a).strip().replace("\n", ";") + "];",
    "matlab-lines.txt": lambda s: "E = [" + table(s.one).strip().replace("\n", ";\n") + "];",
    "matlab-vectors.txt": lambda s: "s = {};\nt = {};".format(*np.transpose(s.one)),
    "matlab-sparse.txt": lambda s: lines("  ({},{})   1", s.one),
    "scipy-printed.txt": lambda s: lines("  ({}, {})\t1.0", s.both),
    "igraph-printed.txt": lambda s: lines("{}--{}", s.zero).replace("\n", " "),
    "igraph-lists.txt": lambda s: lines("{} -- {}", joined(s.cities, ", ")),
    "igraph-lgl.txt": lambda s: lines("# {}\n{}", joined(s.lists, "\n")),
    "networkx-multiline.txt": lambda s: "\n".join(nx.generate_multiline_adjlist(s.graph)),
    "printed-data.txt": lambda s: "\n".join(map(str, s.graph.edges(data=True))),
    "printed-adjacency.txt": lambda s: lines("{}: {}", s.graph.adjacency()),
    "printed-weights.txt": lambda s: lines("{}: {}", [(i, [(j, 2) for j in r]) for i, r in s.lists.items()]),
    "printed-keys.txt": lambda s: lines("({}, {}): {}", s.real),
    "yaml.txt": lambda s: lines("{}: [{}]", joined(s.cities, ", ")),
    "yaml-block.txt": lambda s: lines("{}:\n  - {}", joined(s.cities, "\n  - ")),
    "arrows.txt": lambda s: lines("{} -> {}", joined(s.lists, " ")),
    "tight-colons.txt": lambda s: lines("{}:{}", joined(s.lists, ",")),
    "loose-colons.txt": lambda s: lines("{} : {}", joined(s.lists, " ")),
    "prefixed.txt": lambda s: lines("Node {}: {}", joined(s.lists, " ")),
    "cell-lists.tsv": lambda s: lines("{}\t{}", joined(s.cities, ",")),
    "degrees.txt": lambda s: table((i, len(r), *r) for i, r in s.lists.items()),
    "padded.txt": lambda s: table((i, *r, *[-1] * (s.a.sum(0).max() - len(r))) for i, r in s.lists.items()),
    "tagged.txt": lambda s: lines("e {} {}", s.one),
    "tgf.txt": lambda s: table(enumerate(s.cities, 1)) + "#\n" + table(s.one),
    "markdown.txt": lambda s: "| from | to |\n|---|---|\n" + lines("| {} | {} |", s.named),
    "one-line.txt": lambda s: table([np.ravel(s.zero)]),
    "dashes.txt": lambda s: lines("{}-{} {}", s.weighted),
    "named-rows.csv": lambda s: table(np.c_[["source", "target"], np.transpose(s.named)], ","),
    "coo.json": lambda s: json.dumps(dict(zip(("row", "col"), np.transpose(s.zero).tolist(), strict=True))),
    "wrapped.json": lambda s: json.dumps({"edges": np.transpose(s.zero).tolist()}),
    "weights.npy": lambda s: numpy(np.save, s.real),
}
DIALECTS = ORDINARY | UNUSUAL


def write(name, sample, folder):
    content = DIALECTS[name](sample)
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(folder / name)
