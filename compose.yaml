# `docker compose up --wait` builds and starts the container of docs/start/container.md.
services:
  db:
    build: .
    image: neon-local
    environment:
      POSTGRES_USER: app
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?choose a password, and export it as POSTGRES_PASSWORD}
      POSTGRES_DB: app
      NEON_API_KEY: ${NEON_API_KEY:-}
    ports:
      - "127.0.0.1:5432:5432" # Postgres
      - "127.0.0.1:4480:4480" # the console, the API and the serverless driver
    volumes:
      - data:/var/lib/postgresql/data
volumes:
  data:
