"""A Django project that is its own only app. `python -m django_project` is its manage.py."""
