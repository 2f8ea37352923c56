"""Jinja reports an unknown filter inside a condition only when that branch is rendered."""

from jinja2 import nodes

from mtaq.console.pages.view import TEMPLATES


def test_templates_use_only_registered_filters():
    sources = (TEMPLATES.loader.get_source(TEMPLATES, name)[0] for name in TEMPLATES.list_templates())
    used = {node.name for source in sources for node in TEMPLATES.parse(source).find_all(nodes.Filter)}
    assert "duration" in used
    assert used - TEMPLATES.filters.keys() == set()
