"""The parts of logical following; ``follow/logical.py`` drives them."""
