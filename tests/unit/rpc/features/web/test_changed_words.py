"""Marks cover exactly the changed words, keep the HTML whole, and have a bounded cost."""

import random
import re

import pytest

from quorepo.rpc.features.web import changed_words
from quorepo.rpc.features.web.changed_words import ChangedWords
from quorepo.storage.history.diff.long_lines import shortened
from quorepo.storage.markup.escaping import code_html


def marked(old: str, new: str, *, ignores_space: bool = False) -> str:
    """Both sides, with marks as brackets."""
    sides = (code_html(text).split("\n") for text in (old, new))
    lines = ChangedWords(ignores_space=ignores_space).marked(*sides)
    return "|".join(lines).replace("<mark>", "[").replace("</mark>", "]")


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("if not ok:", "if ok:", "if [not ]ok:|if ok:"),
        ("say one two now", "say three four now", "say [one two] now|say [three four] now"),
        ("a < b", "a > b", "a [&lt;] b|a [&gt;] b"),
        ("call(a, b)", "call(a,\nc)", "call(a,[ b])|call(a,|[c])"),
        ("nothing alike", "quite different", "nothing alike|quite different"),
        ("end", "end\x01", 'end|end[<span class="t-unseen">U+0001</span>]'),
    ],
)
def test_the_changed_words_are_marked(old, new, expected):
    assert marked(old, new) == expected


@pytest.mark.parametrize(
    "expected",
    [
        "管理者だけが設定を[変更]できます。|管理者だけが設定を[削除]できます。",
        "この[サーバー]を再起動します|この[サービス]を再起動します",
        "我们[允许]所有用户访问|我们[禁止]所有用户访问",
        "请先运行[build]命令|请先运行[built]命令",
        "ผู้ใช้สามารถ[ลบ]ไฟล์นี้ได้|ผู้ใช้สามารถ[แก้ไข]ไฟล์นี้ได้",
        "ผู้ใช้สามารถลบไฟล์นี้ได้|ผู้ใช้[ไม่]สามารถลบไฟล์นี้ได้",
        "ฉันชอบกิน[ข้าว]ทุกวันตอนเช้า|ฉันชอบกิน[ปลาทู]ทุกวันตอนเช้า",
        "ฉันชอบกิน[ข้าวผัด]มากที่สุดในโลก|ฉันชอบกิน[ก๋วยเตี๋ยว]มากที่สุดในโลก",
        "今日は晴れです|明朝会議を開く",
    ],
)
def test_words_are_marked_in_scripts_without_spaces(expected):
    assert marked(*re.sub(r"[][]", "", expected).split("|")) == expected


@pytest.mark.parametrize(
    "changes",
    [
        {10: "changed", 2000: "changed", 3990: "changed"},
        {10: "new " * 60 + "new", 3990: "new " * 30 + "new"},
        {10: "new " * 600 + "new", 3990: "new"},
        {1000: "new " * 100 + "new", 1290: "new"},  # only one side exceeds the limit
        {1000: "new " * 900 + "new"},
    ],
)
def test_only_changed_words_are_marked_in_a_shortened_line(changes):
    old = " ".join(f"w{n}" for n in range(4000)).encode()
    new = " ".join(changes.get(n, f"w{n}") for n in range(4000)).encode()
    sides = [shortened(*pair, 2000).decode() for pair in ((old, new), (new, old))]
    assert max(map(len, sides)) < 2010

    for shown in (marked(*sides), marked(*reversed(sides))):
        words = re.findall(r"w\d+|\d+", " ".join(re.findall(r"\[(.*?)\]", shown)))
        assert set(words) == {f"w{min(changes)}", f"w{max(changes)}"}


def test_white_space_is_marked_unless_it_is_ignored():
    assert marked("  go(a)", "\tgo(b)") == "[  ]go([a])|[\t]go([b])"
    assert marked("  go(a)", "\tgo(b)", ignores_space=True) == "  go([a])|\tgo([b])"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("\U0001f469\u200d\U0001f4bb", "\U0001f469\u200d\U0001f680"),
        ("\U0001f44d\U0001f3fb", "\U0001f44d\U0001f3ff"),
        ("\u2764", "\u2764\ufe0f"),
        ("\U0001f1e9\U0001f1ea", "\U0001f1e9\U0001f1f0"),
        ("e\u0301", "e\u0300"),
        ("\u0915\u094d\u0937", "\u0915\u094d\u0924"),
    ],
)
def test_highlight_never_splits_a_grapheme_cluster(old, new):
    assert marked(f"it is {old}", f"it is {new}") == f"it is [{old}]|it is [{new}]"


def test_highlights_nest_inside_syntax_spans_and_change_no_text():
    chance = random.Random(1)

    def line() -> str:
        pieces = chance.choices(["a", "bc", " ", "<", "&", "\x01", "é", "("], k=chance.randrange(9))
        forms = ("{}", '<span class="t-name">{}</span>')
        return "".join(chance.choice(forms).format(code_html(piece)) for piece in pieces)

    marks = 0
    for _ in range(500):
        old, new = ([line() for _ in range(chance.randint(1, 3))] for _ in range(2))
        lines = ChangedWords(ignores_space=False).marked(old, new)
        assert [re.sub("</?mark>", "", one) for one in lines] == old + new
        for one in lines:
            whole = r'<mark>(?:[^<&]|&\w+;|<span class="t-unseen">U\+0001</span>)+</mark>'
            rest, count = re.subn(whole, "", one)
            assert "mark>" not in rest
            marks += count
    assert marks > 500


def test_word_diff_skips_very_long_blocks_and_stops_at_a_budget_per_page(monkeypatch):
    compared = []
    real = changed_words._changed
    monkeypatch.setattr(
        changed_words, "_changed", lambda old, new: compared.append(len(old)) or real(old, new)
    )
    words = ChangedWords(ignores_space=False)
    words.marked(["a " * 10_000], ["a b"])
    assert not compared
    for _ in range(1000):
        words.marked(["a " * 500], ["a " * 499 + "b"])
    assert 0 < sum(compared) <= 100_000
