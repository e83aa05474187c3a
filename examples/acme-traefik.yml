# Three Traefik replicas share a certificate that Waxseal gets from an ACME CA and renews. This
# stack runs containers, so it needs a node with Docker Engine. The CA must be able to reach the
# cluster on port 80 at each DNS name.
#
#   waxseal source add public --acme DIRECTORY_URL --agree-tos
#   export ACME_THUMBPRINT=THUMBPRINT   # From `waxseal source inspect public`
#   export ACME_NAMES=example.com,www.example.com
#   docker stack deploy -c examples/acme-traefik.yml demo
#   waxseal secret refresh demo_site.pem
version: "3.8"

services:
  proxy:
    image: traefik:v3
    command:
      - --entryPoints.http.address=:80
      - --entryPoints.https.address=:443
      - --providers.file.filename=/etc/traefik/routes.yml
      - --global.checkNewVersion=false
    ports: ["80:80", "443:443"]
    secrets: [site.pem]
    configs:
      - source: routes
        target: /etc/traefik/routes.yml
    deploy:
      replicas: 3
      labels:
        waxseal.secrets.signal: HUP

  # Traefik can't build a response from the request's path, so nginx responds to the CA.
  challenge:
    image: nginx:1.27
    environment:
      ACME_THUMBPRINT: ${ACME_THUMBPRINT:?copy it from waxseal source inspect public}
    configs:
      - source: challenge
        target: /etc/nginx/conf.d/default.conf
    deploy:
      replicas: 2

  # Replace this service with your application.
  web:
    image: traefik/whoami

secrets:
  site.pem:
    driver: public
    driver_opts:
      ref: ${ACME_NAMES:?list the DNS names with commas between them}

configs:
  routes:
    file: ./acme/traefik.yml
  challenge:
    file: ./acme/challenge.conf
    template_driver: golang
