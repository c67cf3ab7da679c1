"""The additions to `manage.py`."""
