"""Checks that a session makes in each step: was a step made, is the loss finite, is the model still that of the run?"""
