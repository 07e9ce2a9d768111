"""Bytes become text by the suffix and the given encoding, or are refused."""

import bz2
import gzip
import lzma
import zipfile

import pytest

from decentral.errors import DataError, GraphError
from decentral.text_files import content_name, open_text

pytestmark = pytest.mark.core
TEXT = "city\nŁódź\n"


def text_of(path, encoding=None, key="data.encoding", refusal=DataError):
    with open_text(path, encoding, key, refusal) as file:
        return file.read()


@pytest.mark.parametrize(
    ("saved", "given"),
    [("utf-8", None), ("utf-8-sig", None), ("utf-8-sig", "UTF8"), ("cp1250", "cp1250"), ("utf-16", "utf-16")],
)
def test_each_encoding_and_compression_gives_the_same_text(tmp_path, saved, given):
    content = TEXT.replace("\n", "\r\n").encode(saved)
    for suffix, pack in {"": bytes, ".GZ": gzip.compress, ".bz2": bz2.compress, ".xz": lzma.compress}.items():
        (tmp_path / f"a.csv{suffix}").write_bytes(pack(content))
    with zipfile.ZipFile(tmp_path / "b.zip", "w") as archive:
        archive.writestr("README.txt", "about")
        archive.writestr("a.csv", content)
    assert [(content_name(path), text_of(path, given)) for path in tmp_path.iterdir()] == [("a.csv", TEXT)] * 5


@pytest.mark.parametrize(
    ("saved", "given", "message"),
    [
        ("cp1250", None, r"not UTF-8 text: it has the bytes '\\xa3\\xf3d\\x9f'. .* set graph.params.encoding"),
        ("utf-16", None, r'set graph.params.encoding to its encoding, such as "utf-16"'),
        ("utf-8", "ascii", "is not ascii text"),
        ("utf-8", "polish", 'graph.params.encoding = "polish" is no known encoding'),
        ("utf-8", "hex", "is no known encoding"),
    ],
)
def test_other_bytes_are_refused_with_the_key(tmp_path, saved, given, message):
    (tmp_path / "a.csv").write_bytes(TEXT.encode(saved))
    with pytest.raises(GraphError, match=message):
        text_of(tmp_path / "a.csv", given, "graph.params.encoding", GraphError)


def test_an_archive_of_several_files_is_refused(tmp_path):
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        archive.writestr("a.csv", TEXT)
        archive.writestr("b.csv", TEXT)
    with pytest.raises(DataError, match="a zip archive of a.csv, b.csv: unpack it"):
        text_of(tmp_path / "a.zip")
