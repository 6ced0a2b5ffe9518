"""What the services of docker-compose.yml do beyond an isles command. Start at `container.py`."""
