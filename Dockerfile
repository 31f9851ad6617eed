# Builds the same root file system for the managed plugin as scripts/plugin does:
#   docker build --build-arg VERSION=$(scripts/version) --output build/plugin/rootfs . && cp plugin/config.json build/plugin/
FROM golang:1.27 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG VERSION
RUN scripts/build

FROM scratch
COPY --from=build /src/build/isthmus /isthmus
ENTRYPOINT ["/isthmus", "serve"]
