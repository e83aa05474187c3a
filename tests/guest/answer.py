"""Responds with the host's name and the client's address.

Listens on TCP port 80 (HTTP), UDP port 53, and SCTP port 5000.
"""

import socket
import socketserver
import threading

NAME = socket.gethostname()


class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        while self.rfile.readline().strip():
            pass
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{NAME} {self.client_address[0]}".encode())


class Udp(socketserver.BaseRequestHandler):
    def handle(self):
        answer = f"{NAME} {self.client_address[0]}".encode()
        self.request[1].sendto(answer, self.client_address)


def answer_over_sctp():
    listener = socket.socket(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_SCTP)
    listener.bind(("", 5000))
    listener.listen()
    while True:
        client, address = listener.accept()
        with client:
            client.sendall(f"{NAME} {address[0]}".encode())


threading.Thread(target=answer_over_sctp, daemon=True).start()
udp = socketserver.ThreadingUDPServer(("", 53), Udp)
threading.Thread(target=udp.serve_forever, daemon=True).start()
socketserver.ThreadingTCPServer(("", 80), Tcp).serve_forever()
