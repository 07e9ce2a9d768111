"""The trained model in the user's hands: coefficients, predictions and exports."""
