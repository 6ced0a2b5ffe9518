# Publish the broker's ports on the address BIND, so that other machines can join. Only holders of a key are admitted.
#
#   BIND=203.0.113.7 docker compose -f docker-compose.yml -f docker-compose.public.yml up
#   (umask 077; docker compose exec -T broker isles invite --region eu --output - > eu.invite)
#
# Add --with-relay for a machine that runs docker-compose.region.yml.
# Without BIND, the broker listens on all addresses and `isles invite` needs --host.
services:
  broker:
    ports: ["${BIND:-0.0.0.0}:7700-7702:7700-7702"]
    environment:
      ISLES_WORKER__BROKER: ${BIND:-0.0.0.0}:7700 # the address in invites
