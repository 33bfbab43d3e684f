# The shop, at http://localhost:8000. Build the image `zkv` first, as docs/operating/containers.md describes.
#   docker compose up --build --wait
name: shop

x-shop: &shop
  build: {context: ., dockerfile: Containerfile}
  environment:
    ZKV_MANAGER: "zkv://zkv/{shop}"  # the service `zkv`, and the namespace `{shop}`
    ZKV_SECRET_FILE: /client/secret  # the service `zkv` writes it
  volumes: [zkv-client:/client:ro]
  depends_on:
    zkv: {condition: service_healthy}
  restart: unless-stopped
  stop_grace_period: 30s  # the workers finish their jobs

services:
  zkv:
    image: zkv
    command: --no-gateway
    volumes: [zkv-data:/data, zkv-client:/client]
    restart: unless-stopped
    stop_grace_period: 10s

  web:
    <<: *shop
    # Without the timeout, uvicorn would not stop while a browser follows the sales.
    command: uvicorn shop.web:app --host 0.0.0.0 --workers 2 --timeout-graceful-shutdown 5
    ports: ["127.0.0.1:8000:8000"]
    healthcheck:
      test: python -c "from urllib.request import urlopen; urlopen('http://127.0.0.1:8000/health')"
      interval: 5s
      start_period: 1m

  invoices:
    <<: *shop
    command: zkv worker shop.jobs:invoice --queue invoices --concurrency 10

  reports:
    <<: *shop
    command: zkv worker shop.jobs:report --queue reports --cron "0 0 * * *"

volumes:
  zkv-data:
  zkv-client:
