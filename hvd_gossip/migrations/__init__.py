"""Converts what earlier releases have stored into today's formats and options.

A migration runs once, when a file or a state is read. No other package asks which release wrote something.
"""
