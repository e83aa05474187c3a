# Three nginx replicas share a certificate that Waxseal gets from an ACME CA and renews. This stack
# runs containers, so it needs a node with Docker Engine. The CA must be able to reach the
# cluster on port 80 at each DNS name.
#
#   waxseal source add public --acme DIRECTORY_URL --agree-tos
#   export ACME_THUMBPRINT=THUMBPRINT   # From `waxseal source inspect public`
#   export ACME_NAMES=example.com,www.example.com
#   docker stack deploy -c examples/acme-nginx.yml demo
#   waxseal secret refresh demo_site.pem
version: "3.8"

services:
  proxy:
    image: nginx:1.27
    environment:
      ACME_THUMBPRINT: ${ACME_THUMBPRINT:?copy it from waxseal source inspect public}
    ports: ["80:80", "443:443"]
    secrets: [site.pem]
    configs:
      - source: nginx
        target: /etc/nginx/conf.d/default.conf
    # If a reload fails, nginx keeps its old files, but it can't start again. This check fails
    # instead, so that a bad certificate or configuration is rolled back after one replica tries it.
    healthcheck:
      test: ["CMD", "nginx", "-t", "-q"]
      interval: 5s
      timeout: 5s
      retries: 2
    deploy:
      replicas: 3
      labels:
        waxseal.secrets.signal: HUP

secrets:
  site.pem:
    driver: public
    driver_opts:
      ref: ${ACME_NAMES:?list the DNS names with commas between them}

configs:
  nginx:
    file: ./acme/nginx.conf
    template_driver: golang
