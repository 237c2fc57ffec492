"""The unchanged Dockerfile compiles the program. BUILD_IMAGE and BASE_IMAGE, if set, name other bases."""

from gateway import batch
from machine import Machine
from page import ROOT
from single import BUILD, RUN


def source(machine: Machine) -> str:
    # Docker takes an argument without a value from the environment, and otherwise keeps its default.
    machine.run(f"cd {ROOT} && {machine.own(BUILD)} --build-arg BUILD_IMAGE --build-arg BASE_IMAGE", seconds=4 * 3600)
    machine.follow(RUN)
    machine.wait_healthy()
    machine.gateway.write(batch(1))
    assert machine.gateway.points() == batch(1)
    return "the image is built, and serves"
