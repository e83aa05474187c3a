#!/usr/bin/python3
"""An external CA for Waxseal that signs with a P-256 key in a PKCS#11 token.

`init` creates the root certificate and this server's TLS certificate. `serve` answers the signing
requests of one cluster's managers. See docs/how-to/root-key-in-hsm.md.
"""

import argparse
import hashlib
import ipaddress
import json
import os
import secrets
import socket
import ssl
import sys
import threading
from datetime import datetime, timedelta, timezone
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import PyKCS11
from asn1crypto import algos, core, csr, keys, pem, x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

SIGN_PATH = "/api/v1/cfssl/sign"
ROOT_LIFETIME = timedelta(days=3650)
NODE_LIFETIME = timedelta(days=90)
# Certificates start in the past, because the nodes' clocks may be behind.
BACKDATE = timedelta(hours=1)
# A signing request takes about 1 KiB.
MAX_REQUEST_BYTES = 64 * 1024
TIMEOUT_SECONDS = 10
SIGNATURE = {"algorithm": "sha256_ecdsa"}
CA_EXTENSIONS = {"basic_constraints": {"ca": True}, "key_usage": {"key_cert_sign", "crl_sign"}}


class Token:
    """The root key. To use a KMS instead, replace this class."""

    def __init__(self, args):
        self.library = PyKCS11.PyKCS11Lib()
        self.library.load(args.module)
        slots = self.library.getSlotList(tokenPresent=True)
        slots = [s for s in slots if self.library.getTokenInfo(s).label.strip() == args.token]
        if len(slots) != 1:
            sys.exit(f"found {len(slots)} tokens with the label {args.token}; check --token")
        self.session = self.library.openSession(slots[0])
        self.session.login(args.pin_file.read_text().strip())
        self.private = self.find(PyKCS11.CKO_PRIVATE_KEY, args.key)
        self.public = self.find(PyKCS11.CKO_PUBLIC_KEY, args.key)
        # A session can run only one operation at a time.
        self.lock = threading.Lock()

    def find(self, kind, label):
        found = self.session.findObjects([(PyKCS11.CKA_CLASS, kind), (PyKCS11.CKA_LABEL, label)])
        if len(found) != 1:
            sys.exit(f"found {len(found)} keys with the label {label}; check --key")
        return found[0]

    def public_key(self):
        [wrapped] = self.session.getAttributeValue(self.public, [PyKCS11.CKA_EC_POINT])
        point = core.OctetString.load(bytes(wrapped)).native
        return key_info(ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), point))

    def sign(self, message):
        """Returns a DER signature. PKCS#11 takes a digest and returns two raw integers."""
        digest, mechanism = hashlib.sha256(message).digest(), PyKCS11.Mechanism(PyKCS11.CKM_ECDSA)
        with self.lock:
            raw = bytes(self.session.sign(self.private, digest, mechanism))
        return algos.DSASignature.from_p1363(raw).dump()


def key_info(public_key):
    form = serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    return keys.PublicKeyInfo.load(public_key.public_bytes(*form))


def name(**attributes):
    """Builds a distinguished name, with the attributes in the order that they're given."""
    # A cross-signed root must keep its exact name, and Waxseal uses this string type for names.
    parts = [[{"type": k, "value": ("printable_string", v)}] for k, v in attributes.items()]
    return x509.Name("", x509.RDNSequence(parts))


def time(moment):
    return {"utc_time" if moment.year < 2050 else "general_time": moment.replace(microsecond=0)}


def issue(token, root, subject, key, lifetime, extensions):
    """Returns a PEM certificate. If `root` is None, the certificate is self-signed."""
    now = datetime.now(timezone.utc)
    extensions = extensions | {
        "key_identifier": key.sha1,
        "authority_key_identifier": {"key_identifier": root.key_identifier if root else key.sha1},
    }
    fields = {
        "version": "v3",
        "serial_number": secrets.randbits(128) + 1,
        "signature": SIGNATURE,
        "issuer": root.subject if root else subject,
        "validity": {"not_before": time(now - BACKDATE), "not_after": time(now + lifetime)},
        "subject": subject,
        "subject_public_key_info": key,
        "extensions": [
            {"extn_id": kind, "critical": kind in CA_EXTENSIONS, "extn_value": value}
            for kind, value in extensions.items()
        ],
    }
    body = x509.TbsCertificate(fields)
    signed = {"signature_algorithm": SIGNATURE, "signature_value": token.sign(body.dump())}
    certificate = x509.Certificate({"tbs_certificate": body, **signed})
    return pem.armor("CERTIFICATE", certificate.dump())


def leaf_extensions(hosts, usages, purposes):
    return {
        "basic_constraints": {"ca": False},
        "key_usage": usages,
        "extended_key_usage": purposes,
        "subject_alt_name": [alt_name(host) for host in hosts],
    }


def alt_name(host):
    try:
        return x509.GeneralName("ip_address", str(ipaddress.ip_address(host)))
    except ValueError:
        return x509.GeneralName("dns_name", host)


def read_root(args):
    return x509.Certificate.load(pem.unarmor((args.dir / "root.pem").read_bytes())[2])


def init(token, args):
    """Keeps an existing root, so you can run this again to change the server's address."""
    os.umask(0o077)
    args.dir.mkdir(parents=True, exist_ok=True)
    if not (args.dir / "root.pem").exists():
        subject = name(common_name=f"Waxseal root {secrets.token_hex(4)}")
        root = issue(token, None, subject, token.public_key(), ROOT_LIFETIME, CA_EXTENSIONS)
        (args.dir / "root.pem").write_bytes(root)
    key = ec.generate_private_key(ec.SECP256R1())
    subject, public = name(common_name=args.host), key_info(key.public_key())
    extensions = leaf_extensions([args.host], {"digital_signature"}, ["server_auth"])
    certificate = issue(token, read_root(args), subject, public, ROOT_LIFETIME, extensions)
    form = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8
    private = key.private_bytes(*form, serialization.NoEncryption())
    (args.dir / "server.pem").write_bytes(certificate + private)


def sign(token, root, args, request):
    """Signs a cfssl request. Only the public key is taken from the CSR."""
    der = pem.unarmor(request["certificate_request"].encode())[2]
    key = csr.CertificationRequest.load(der)["certification_request_info"]["subject_pk_info"]
    common_name = request["subject"]["CN"]
    if request["profile"] == "CA":
        if not args.allow_cross_signing:
            raise PermissionError("to rotate to another root, use --allow-cross-signing")
        subject = name(common_name=common_name)
        return issue(token, root, subject, key, ROOT_LIFETIME, CA_EXTENSIONS)
    [names] = request["subject"]["names"]
    role, hosts = names["OU"], request["hosts"]
    if names["O"] != args.cluster or role not in ("swarm-manager", "swarm-worker"):
        raise PermissionError("the subject is not a node of this cluster")
    if not hosts or not set(hosts) <= {role, common_name, "swarm-ca"}:
        raise PermissionError("the hosts are not the names of a node")
    subject = name(
        organization_name=args.cluster, organizational_unit_name=role, common_name=common_name
    )
    usages, purposes = {"digital_signature", "key_encipherment"}, ["server_auth", "client_auth"]
    return issue(token, root, subject, key, NODE_LIFETIME, leaf_extensions(hosts, usages, purposes))


class Handler(BaseHTTPRequestHandler):
    timeout = TIMEOUT_SECONDS

    def do_POST(self):
        try:
            length = int(self.headers["Content-Length"])
            if not 0 < length <= MAX_REQUEST_BYTES:
                raise ValueError("the size is out of range")
            body = self.rfile.read(length)
            caller = self.manager()
            if self.path != SIGN_PATH:
                return self.send_error(404)
            request = json.loads(body)
            certificate = sign(self.server.token, self.server.root, self.server.args, request)
        except PermissionError as error:
            return self.reject(403, str(error))
        except (AttributeError, KeyError, TypeError, ValueError):
            return self.reject(400, "the body is not a cfssl signing request")
        except PyKCS11.PyKCS11Error as error:
            # Waxseal retries after this status.
            return self.reject(503, f"the token failed to sign: {error}")
        self.log_message("signed %a for manager %a", request["subject"], caller)
        self.respond(200, {"success": True, "result": {"certificate": certificate.decode()}})

    def manager(self):
        """Returns the caller's node ID. Workers pass the TLS handshake too, so check the role."""
        caller = x509.Certificate.load(self.connection.getpeercert(True)).subject.native
        cluster, role = caller.get("organization_name"), caller.get("organizational_unit_name")
        if (cluster, role) != (self.server.args.cluster, "swarm-manager"):
            raise PermissionError("the caller is not a manager of this cluster")
        # A demoted or removed manager's certificate still has that role until it expires.
        node, listed = caller["common_name"], self.server.args.managers
        if node not in listed.read_text().split():
            raise PermissionError(f"node {node} is not a listed manager; add it to {listed}")
        return node

    def reject(self, status, message):
        self.log_message("rejected a request: %s", message)
        self.respond(status, {"success": False, "errors": [{"code": status, "message": message}]})

    def respond(self, status, content):
        body = json.dumps(content).encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class Server(ThreadingHTTPServer):
    request_queue_size = socket.SOMAXCONN

    def finish_request(self, request, address):
        # The handshake runs in the connection's thread, so a silent client can't block others.
        request.settimeout(TIMEOUT_SECONDS)
        with self.tls.wrap_socket(request, server_side=True) as connection:
            Handler(connection, address, self)

    def handle_error(self, request, address):
        print(f"{address[0]}: {sys.exc_info()[1]}", file=sys.stderr)


def serve(token, args):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(args.dir / "server.pem")
    tls.verify_mode = ssl.CERT_REQUIRED
    for path in [args.dir / "root.pem", *args.also_trust]:
        tls.load_verify_locations(path)
    server = Server((args.address, args.port), Handler)
    server.tls, server.token, server.root, server.args = tls, token, read_root(args), args
    print(f"listening on {args.address}:{server.server_port}", file=sys.stderr)
    server.serve_forever()


def main():
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--module", required=True, help="path of the PKCS#11 library")
    common.add_argument("--token", required=True, help="label of the token")
    common.add_argument("--key", required=True, help="label of the key pair")
    common.add_argument("--pin-file", required=True, type=Path, help="file with the user PIN")
    common.add_argument("--dir", required=True, type=Path, help="directory for the certificates")
    parser = argparse.ArgumentParser(description=__doc__, fromfile_prefix_chars="@")
    commands = parser.add_subparsers(required=True)
    command = commands.add_parser("init", parents=[common])
    command.set_defaults(run=init)
    command.add_argument("--host", required=True, help="name or address that managers connect to")
    command = commands.add_parser("serve", parents=[common])
    command.set_defaults(run=serve)
    command.add_argument("--cluster", required=True, help="ID of the cluster")
    command.add_argument("--managers", required=True, type=Path, help="file of manager IDs")
    command.add_argument("--address", default="127.0.0.1", help="IPv4 address to listen on")
    command.add_argument("--port", default=8888, type=int)
    command.add_argument(
        "--also-trust", default=[], action="append", help="another root of the managers"
    )
    command.add_argument(
        "--allow-cross-signing", action="store_true", help="sign a new root for a rotation"
    )
    args = parser.parse_args()
    args.run(Token(args), args)


if __name__ == "__main__":
    main()
