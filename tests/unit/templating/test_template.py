"""The template language."""

from __future__ import annotations

import contextlib
import itertools

import pytest

from mtaq.model.errors import BadMessage
from mtaq.templating.modifiers import to_html
from mtaq.templating.template import compile_template
from tests.support.cost import assert_linear_time

ORDERS = [{"name": "tea", "price": 2}, {"name": "pot", "price": "19.99"}]


def render(source: str, **data: object) -> str:
    return compile_template(source).render(data)


@pytest.mark.parametrize(
    ("source", "data", "text"),
    [
        ("Hi {$name}!", {"name": "Ada"}, "Hi Ada!"),
        ("{$a.b} {$l[1]} {$l.0} {$a[$key]}", {"a": {"b": 3}, "l": [1, 2], "key": "b"}, "3 2 1 3"),
        ("{$first_name} {$first-name}", {"first-name": "Ada"}, "Ada Ada"),
        ("{$vip} {$age} {$price}", {"vip": True, "age": 33, "price": 19.5}, "true 33 19.5"),
        ("{10*$p} {$p * 3} {$p+$q} {(1+$q)*10} {$q-5%3}", {"p": 19.99, "q": "2"}, "199.9 59.97 21.99 30 0"),
        ("{if $age > 18}old{elseif $age}young{else}?{/if}", {"age": "33"}, "old"),
        ("{if $age gt 18}old{elseif $age}young{else}?{/if}", {"age": 3}, "young"),
        ("{if $age > 18}old{elseif $age}young{else}?{endif}", {}, "?"),
        ("{if not $a and ($b == 'x' or $b =~ '^y')}yes{/if}", {"b": "yy"}, "yes"),
        ("{if $price > 100}dear{else}cheap{/if} {$price * 2}", {"price": "99,50"}, "cheap 199"),
        ("{if $a or $b}yes{else}no{/if}", {"a": "FALSE", "b": "0,00"}, "no"),
        ("{if $a < 'm' and $b != 1}yes{/if}", {"a": "42", "b": "n/a"}, "yes"),
        ("{$a|raw|cat:$a}", {"a": "&"}, "&&"),
        ("{if $a != $b}yes{else}no{/if}", {"a": "1.0", "b": 1}, "no"),
        ("{if $text|strlen >= 3 && !$text|empty}long{/if}", {"text": "abc"}, "long"),
        ("{foreach $o in $l}{$o.name},{/foreach}", {"l": ORDERS}, "tea,pot,"),
        ("{foreach $l as $o}{$o.name},{/foreach}", {"l": ORDERS}, "tea,pot,"),
        ("{foreach $l as $k => $v}{$k}={$v};{/foreach}", {"l": {"a": 1, "b": 2}}, "a=1;b=2;"),
        ("{foreach $o in $l}{$o}{foreachelse}none{/foreach}", {"l": []}, "none"),
        ("{foreach $o in $l}{$o}{foreachelse}none{/foreach}", {}, "none"),
        ("{foreach $o in $l}{assign $sum + $o.price to $sum}{/foreach}{$sum}", {"l": ORDERS}, "21.99"),
        ("{$gross = $net * 1.25}{$gross|number_format:2:',':'.'}", {"net": 1000}, "1.250,00"),
        ("{IF $a}x{Else If $b}y{ELSE}z{/IF}{if($b)}!{ else }?{/if}", {"a": 0, "b": 1}, "y!"),
        ("{FOREACH $x in $l}{$x}{/ForEach}{LDelim}", {"l": [1, 2]}, "12{"),
        ("{$österreich} {$Größe} {$kunde.übung}", {"österreich": 1, "Größe": 2, "kunde": {"übung": 3}}, "1 2 3"),
        ("{$box[0]} {$box.1}", {"box": {"size": "XL", "colour": "red"}}, "XL red"),
        ("{$na\u200bme}{\ufeff$name\u00ad}{if \u200b$name}!{/if}", {"name": "Ada"}, "AdaAda!"),
        ("{escape}a{mode=html}b {'c'|upper}{\"d\"|upper}", {}, "ab CD"),
        ("{$smarty.now|date_format:'%Y'} {'now'|date_format:'%Y'}", {"smarty": {"now": 86_400}}, "1970 1970"),
        ("{* {$nobody} *}{literal}{$as} {if it{/literal} {ldelim}{rdelim}", {}, "{$as} {if it {}"),
    ],
)
def test_renders_variables_arithmetic_conditions_and_loops(source, data, text):
    assert render(source, **data) == text


@pytest.mark.parametrize(
    ("chain", "value", "text"),
    [
        ("base64_encode", "hé", "aMOp"),
        ("base64_decode", "aMOp", "hé"),
        ('cat:"!"', "a", "a!"),
        ("count", ["a", "b"], "2"),
        ("base64_decode", "hé", "hé"),
        ('cat:"b":"c"', "a", "abc"),
        ("count_characters", "hé hé", "4"),
        ("count_characters:true", "hé hé", "5"),
        ("count_paragraphs", "a\n\nb\r\nc", "3"),
        ("count_words", "a  b c", "3"),
        ('default:"friend"', "", "friend"),
        ('default:"friend"', None, "friend"),
        ("empty", "", "true"),
        ("escape", "<a>", "&lt;a&gt;"),
        ('escape:"url"', "a b/c", "a%20b%2Fc"),
        ('indent:2:"-"', "a\nb", "--a\n--b"),
        ("md5", "a", "0cc175b9c0f1b6a831c399e269772661"),
        ("nl2br", "a\nb", "a<br />\nb"),
        ("range:1:3|count", [1, 2, 3, 4], "2"),
        (r'regex_replace:"(\w+) (\w+)":"$2, \1"', "Ada Lovelace", "Lovelace, Ada"),
        ('replace:"i":"o"', "hihi", "hoho"),
        ("sha1", "a", "86f7e437faa5a7fce15d1ddcb9eaeaea377667b8"),
        ("sha256|substr:0:8", "a", "ca978112"),
        ("sha512|strlen", "a", "128"),
        ('spacify:"."', "abc", "a.b.c"),
        ('strstr:"w"', "Hello world!", "world!"),
        ('strstr:" ":true', "Hello world!", "Hello"),
        ("substr:4:3", "0123456789", "456"),
        ("toupper", "straße", "STRASSE"),
        ("tolower|ucfirst", "ADA", "Ada"),
        ("trim", " a \r\n", "a"),
        ("truncate:10", "banana republic", "banana..."),
        ('truncate:10:"…":true', "banana republic", "banana re…"),
        ("urlencode", "a&b c", "a%26b%20c"),
        ("urldecode", "a%26b+c", "a&b c"),
        ("date_format:'%d.%m.%Y'", "2026-05-01 06:00:00", "01.05.2026"),
        ("date_format:'%A'", "01.05.2026", "Friday"),
        ("date_format:'%d %H'", "1.5.2026 18:30", "01 18"),
        ("date_format", "1533081600", "Aug  1, 2018"),
        ('escape:"json"', 'a "b"\n', r"a \"b\"\n"),
        ("upper|lower|capitalize:true", "ada b", "Ada B"),
        ("number_format", "123.45", "123.45"),
        ("number_format:2", "99,5", "99.50"),
        ("number_format:2:'.':','", " -1.234,50 ", "-1,234.50"),
        ("number_format:2", "1\u202f234,50", "1234.50"),
        ("number_format:1", "1,234,567.25", "1234567.3"),
        ("number_format:2", "2.675", "2.68"),
        ("number_format:2", 1.005, "1.01"),
        ("number_format:2", "-0.125", "-0.13"),
        ("number_format:2", "-0.001", "0.00"),
        ("number_format:0", "123456789012345678", "123456789012345678"),
        ("number_format:2", "", ""),
        ("date_format:'%d.%m.%Y'", "46450", "04.03.2027"),
        ("date_format:'%d %H'", 46450.75, "04 18"),
        ("date_format:'%d.%m.%Y'", "20270304", "04.03.2027"),
        ("date_format:'%Y'", 1533081600000, "2018"),
        ("indent:-5", "a", "a"),
        ('regex_replace:"a|e":"[$&]"', "cafe", "c[a]f[e]"),
        ('trim:"-"', "-a -", "a "),
        ("toupper:1:2", "a", "A"),
        ("no_such_thing", "a", "a"),
    ],
)
def test_modifiers_transform_values_and_unknown_ones_are_ignored(chain, value, text):
    assert render(f"{{$x|{chain}}}", x=value) == text


@pytest.mark.parametrize(
    "text",
    [
        "td {color: red} .a{margin:0;padding:1px} @media (max-width:600px){.b{display:block!important}}",
        '{"@context": "https://schema.org", "price": "$5"} {$5} a{*zoom:1} {} { x }',
        "function f() {return $} function g(a){if(a)return 1}",
        "{first}",
    ],
)
def test_css_and_javascript_braces_are_left_alone(text):
    assert render(text, name="Ada") == text


@pytest.mark.parametrize(
    ("source", "data", "named"),
    [
        ("Hi {$first_name}!", {}, "first_name"),
        ("Hi {$first_name}!", {"first_name": None}, "first_name"),
        ("{$user.name|ucfirst}", {"user": {}}, "user.name"),
        ("{$l[7]}", {"l": [1]}, "l[7]"),
        ("{$price * 1.21}", {}, "price"),
        ("{assign $price * 2 to $double}{$double}", {}, "double"),
        ("{foreach $o in $orders}{$o}{/foreach}", {}, "orders"),
        ("{$price * 2}", {"price": "on request"}, "price"),
        ("{$price * 2}", {"price": "1,234"}, "price"),
        ("{$orders}", {"orders": [1]}, "orders"),
        ("Hi {{first_name}}", {}, "first_name"),
        ("Hi {first_name}", {"first_name": "Ada"}, "first_name"),
        ("{$name", {"name": "Ada"}, "name"),
        ("{$a->b}", {"a": 1}, "a->b"),
        ("{if $a}x", {}, "/if"),
        ("{/foreach}", {}, "/foreach"),
        ("{strip} a {/strip}", {}, "/strip"),
        ("{include file='footer.tpl'}", {}, "footer.tpl"),
        ("{if $a}x{elseif}y{/if}", {"a": 1}, "elseif"),
        ("{{größe}}", {}, "größe"),
        ("{<b>$name</b>}", {"name": "Ada"}, "name"),
        ("{ <span style='a:b'> <i>$name|upper</i></span> }", {"name": "Ada"}, "name"),
        ("{$x|regex_replace:'(':''}", {"x": "a"}, "'('"),
        ("{if $e > 100}{/if}", {"e": "5 €"}, "5 €"),
        ("{if $limit <= $e}{/if}", {"e": "n/a", "limit": "100"}, "n/a"),
        ("{if $e * 2}{/if}", {"e": "n/a"}, "*"),
        ("{$d|date_format}", {"d": "2027"}, "2027"),
        ("{$d|date_format}", {"d": "20271399"}, "20271399"),
        ("{1/$n}", {"n": 0}, "1/$n"),
    ],
)
def test_missing_value_or_unsupported_tag_is_rejected_by_name(source, data, named):
    with pytest.raises(BadMessage) as refusal:
        render(source, **data)
    assert named in str(refusal.value)


def test_html_is_escaped_exactly_once():
    source = "{$x}|{$x|escape}|{$x|escape|replace:'b':'i'}|{$x|nl2br}|{$x|raw}|{$x|escape|urldecode}"
    text = compile_template(source, to_html).render({"x": "<b>&\n"})
    once = "&lt;b&gt;&amp;"
    assert text == f"{once}\n|{once}\n|&lt;i&gt;&amp;\n|{once}<br />\n|<b>&\n|&amp;lt;b&amp;gt;&amp;amp;\n"


@pytest.mark.parametrize(
    "chain", ["cat:$b", "replace:'a':$b", "regex_replace:'a':$b", "spacify:$b", "indent:1:$b", "truncate:4:$b"]
)
def test_modifier_arguments_from_data_are_escaped(chain):
    text = compile_template(f"{{$a|escape|{chain}|cat:'<br>'}}", to_html).render({"a": "banana", "b": "<b>"})
    assert ("<b>" in text, "&lt;b&gt;" in text, text.endswith("<br>")) == (False, True, True)


def test_html_entities_and_smart_quotes_inside_tags_are_decoded():
    """HTML editors insert them."""
    source = "{if $age &gt; 18 &amp;&amp;&nbsp;$name}{$title|default:&quot;Dr&quot;} {$name|default:“you”}"
    source += "{$no|default:„, ja“}{/if}"
    assert compile_template(source, to_html).render({"age": 20, "name": "Tom & Jo"}) == "Dr Tom &amp; Jo, ja"


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "{foreach $a in $l}{foreach $b in $l}{foreach $c in $l}{/foreach}{/foreach}{/foreach}",
        "{foreach $a in $l}{foreach $b in $l}{if $a == $b}{/if}{/foreach}{/foreach}",
        "{$x='a'}" + "{$x=$x|cat:$x}" * 60 + "{$x|strlen}",
        "{$x=9}" + "{$x=$x*$x}" * 60 + "{$x}",
        "{$long|regex_replace:'':'bbbbbbbb'|strlen}",
        "{$long|replace:'x':'yyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyyy'|strlen}",
        "{$long|indent:1000000000}",
        "{$long|spacify:$long}",
        "{foreach $a in $l}{'a'|indent:-1000000000}{$long|strlen}{/foreach}",
        "{foreach $a in $l}{if $long == $long}{/if}{/foreach}",
        "{$l[0]" + "+1" * 1500 + "}",
        "{if $l}" * 1000 + "{/if}" * 1000,
        "{$x + " + "(" * 10000 + "$x" + ")" * 10000 + "}",
        "{$x" + "[$x" * 10000 + "]" * 10000 + "}",
        "{if " + "not " * 10000 + "$x}{/if}",
    ],
)
def test_runaway_template_is_rejected(source):
    with pytest.raises(BadMessage):
        render(source, l=list(range(3000)), long="x" * 1_000_000)


def test_percent_encoded_tags_in_links_are_rendered():
    """Many HTML editors encode braces in URLs as %7B and %7D."""
    source = '<a href="https://example.com/%7B$id%7D?n=%7b%24name%7Cdefault:%27x%27%7Curlencode%7d&amp;a=%7B1%7D">'
    text = compile_template(source, to_html).render({"id": 7, "name": "A&B"})
    assert text == '<a href="https://example.com/7?n=A%26B&amp;a=%7B1%7D">'


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    ["{*", "{{ ", "{x $", "{$x|a:'", '{if "', "{literal}", "{ $x", "{* {$x}", "{$x as ", "{<b> ", "{<", "%7B$"],
)
def test_pathological_template_is_parsed_in_linear_time(source):
    numbers = itertools.count()

    def render_uncached(text):
        with contextlib.suppress(BadMessage):
            render(f"{next(numbers)} {text}")

    assert_linear_time(render_uncached, lambda size: source * (size // len(source)), 100_000)


def test_regex_replace_does_not_backtrack_catastrophically():
    assert render("{$x|regex_replace:'(a+)+$':'b'|strlen}", x="a" * 100_000 + "c") == "100001"
