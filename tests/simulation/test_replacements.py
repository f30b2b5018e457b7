"""A planted bug that no longer fits the production code is reported here, in seconds, and not at the end of a long search."""

import inspect

import pytest

from tests.simulation import control_plane_mutants, page_store_mutants

MUTANTS = control_plane_mutants.MUTANTS | page_store_mutants.MUTANTS


@pytest.mark.parametrize("name", MUTANTS)
def test_a_replacement_takes_the_arguments_of_the_original(name):
    mutant = MUTANTS[name]
    for owner, attribute in mutant.places:
        original = getattr(owner, attribute)
        if isinstance(original, property):
            continue
        parameters = inspect.signature(original).parameters.values()
        positional = [None for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD]
        keywords = {parameter.name: None for parameter in parameters if parameter.kind == parameter.KEYWORD_ONLY}
        inspect.signature(mutant.replacement).bind(*positional, **keywords)
